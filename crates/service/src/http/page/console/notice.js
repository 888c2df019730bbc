// Reports the outcome of an action at the bottom of the window.

import { find, make } from "./dom.js";
import { button, prose } from "./render.js";

const NOTICE_DURATION_MS = 10_000;

/**
 * Reports that an action has succeeded. The notice disappears by itself, unless it has warnings.
 * @param {string} outcome
 * @param {string[]} warnings
 */
export function announce(outcome, ...warnings) {
  const content = showNotice([outcome, ...warnings]);
  if (!warnings.length) setTimeout(() => content.parentElement?.replaceChildren(), NOTICE_DURATION_MS);
}

/**
 * Reports that an action has failed, until the operator dismisses the notice or acts again.
 * @param {string} error
 */
export function announceError(error) {
  showNotice([error]);
}

/**
 * Replaces the notice, and returns the element that holds its text.
 * @param {string[]} sentences
 */
function showNotice(sentences) {
  const notice = find("#notice");
  const content = make("div", {}, ...sentences.map((text) => make("p", {}, ...prose(text))));
  notice.replaceChildren(content, button("dismiss", "Dismiss", () => notice.replaceChildren()));
  return content;
}
