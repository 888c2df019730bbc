// Shows the tab that the address names. Tabs are plain links, so that Back, reloading and sharing work.

import { find } from "./dom.js";

const TABS = ["overview", "parked", "events", "sinks", "system"];

export function startTabs() {
  showTab();
  addEventListener("hashchange", () => {
    // The link that was followed may now be hidden, so the focus needs a new place.
    showTab().focus({ preventScroll: true });
    scrollTo(0, 0);
  });
}

/** Returns the section that it has made visible. */
function showTab() {
  const current = TABS.find((tab) => location.hash === `#${tab}`) ?? "overview";
  for (const tab of TABS) {
    find(`#${tab}`).hidden = tab !== current;
    const link = find(`nav a[href="#${tab}"]`);
    if (tab === current) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  find("#chip").hidden = current === "overview";
  find("#instance").hidden = current !== "overview";
  return find(`#${current}`);
}
