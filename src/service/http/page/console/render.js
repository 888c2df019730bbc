// Builds the console's elements, and updates them in place, so that polling disturbs neither the focus nor a click in progress.
// Whatever comes from the relay becomes text, never HTML.

import { find, make, prose } from "../dom.js";

const NOTICE_DURATION_MS = 10_000;

/**
 * Makes the children of `parent` equal to `children`. It keeps each node that has the tag and the `data-key` of a new one.
 * @param {Element} parent
 * @param {Node[]} children
 */
export function patch(parent, children) {
  const unused = [...parent.childNodes];
  const nodes = [];
  for (const child of children) {
    const index = unused.findIndex((node) => identity(node) === identity(child));
    if (index < 0) {
      nodes.push(child);
    } else {
      const [kept] = unused.splice(index, 1);
      copyContent(child, kept);
      nodes.push(kept);
    }
  }

  const focused = document.activeElement;
  for (const node of unused) node.remove();
  for (const [index, node] of nodes.entries()) {
    if (parent.childNodes[index] !== node) parent.insertBefore(node, parent.childNodes[index] ?? null);
  }
  // An element loses the focus when it is moved.
  if (focused instanceof HTMLElement && focused !== document.activeElement) focused.focus({ preventScroll: true });
}

/** @param {Node} node */
function identity(node) {
  return node instanceof HTMLElement ? `${node.tagName} ${node.dataset.key}` : node.nodeName;
}

/**
 * @param {Node} source
 * @param {Node} target
 */
function copyContent(source, target) {
  if (source instanceof HTMLElement && target instanceof HTMLElement) {
    for (const name of target.getAttributeNames()) {
      if (!source.hasAttribute(name)) target.removeAttribute(name);
    }
    for (const { name, value } of source.attributes) target.setAttribute(name, value);
    target.onclick = source.onclick;
    patch(target, [...source.childNodes]);
  } else if (target.nodeValue !== source.nodeValue) {
    target.nodeValue = source.nodeValue;
  }
}

/**
 * @param {string} key Identifies the button for `patch`.
 * @param {string} label
 * @param {() => unknown} action
 * @param {Record<string, string>} [attributes]
 */
export function button(key, label, action, attributes = {}) {
  const element = make("button", { type: "button", "data-key": key, ...attributes }, label);
  element.onclick = action;
  return element;
}

/**
 * Lists the facts that have a value, under their names.
 * @param {Record<string, string | null>} facts
 */
export function factList(facts) {
  const list = make("dl", { class: "facts" });
  for (const [name, value] of Object.entries(facts)) {
    if (value) list.append(make("dt", {}, name), make("dd", {}, value));
  }
  return list;
}

/**
 * Links to a runbook. The URL comes from the configuration, so any scheme that could run a script is refused.
 * @param {string | null} url
 * @param {string} label
 */
export function runbookLink(url, label) {
  const link = make("a", { href: url, target: "_blank", rel: "noreferrer", "data-key": `${label} ${url}` }, label);
  return ["http:", "https:"].includes(link.protocol) ? link : make("span", {}, label);
}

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

/**
 * @param {number} count
 * @param {string} noun
 */
export const counted = (count, noun) => `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;

/** @param {string} time */
export const dateAndTime = (time) => new Date(time).toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "medium" });

/** @param {number[]} numbers */
export const sum = (numbers) => numbers.reduce((total, number) => total + number, 0);
