// Creates elements, and updates them in place, so that polling disturbs neither the focus, nor a selection, nor an open fold.
// Whatever comes from the relay becomes text, never HTML.

/** @typedef {Node | string | null} Child A string becomes text, and null is left out. */
/** @typedef {Record<string, string | number | null>} Attributes An attribute with the value null is left out. */

/**
 * Returns the element for `selector`, which must exist.
 * @param {string} selector
 */
export function find(selector) {
  const element = document.querySelector(selector);
  if (!(element instanceof HTMLElement)) throw new Error(`the page has no ${selector}`);
  return element;
}

/**
 * @template {keyof HTMLElementTagNameMap} Tag
 * @param {Tag} tag
 * @param {Attributes} [attributes]
 * @param {Child[]} children
 */
export function make(tag, attributes = {}, ...children) {
  return fill(document.createElement(tag), attributes, children);
}

/**
 * @param {keyof SVGElementTagNameMap} tag
 * @param {Attributes} attributes
 * @param {Child[]} children
 */
export function makeSvg(tag, attributes, ...children) {
  return fill(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
}

/**
 * Makes the children of `parent` equal to `children`. It keeps each node that has the tag, ID and `data-key` of a new one.
 * @param {Element} parent
 * @param {Child[]} children
 */
export function patch(parent, children) {
  const focused = document.activeElement;
  patchChildren(parent, toNodes(children));
  if (focused instanceof HTMLElement && focused !== document.activeElement) restoreFocus(focused);
}

/**
 * Focuses `element`, which loses the focus when it is moved. If it is gone or hidden, the current tab takes the focus.
 * @param {HTMLElement} element
 */
export function restoreFocus(element) {
  const target = element.checkVisibility() ? element : document.querySelector("section[tabindex]:not([hidden])");
  if (target instanceof HTMLElement) target.focus({ preventScroll: true });
}

/**
 * @template {Element} Filled
 * @param {Filled} element
 * @param {Attributes} attributes
 * @param {Child[]} children
 */
function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value !== null) element.setAttribute(name, String(value));
  }
  element.append(...toNodes(children));
  return element;
}

/** @param {Child[]} children */
function toNodes(children) {
  const present = children.filter((child) => child !== null).filter((child) => child !== "");
  return present.map((child) => (typeof child === "string" ? new Text(escapeDirection(child)) : child));
}

/**
 * Escapes the characters that change the direction of text, which could otherwise reverse the rest of a sentence.
 * @param {string} text
 */
function escapeDirection(text) {
  return text.replace(/\p{Bidi_Control}/gu, (character) => `\\u{${character.charCodeAt(0).toString(16)}}`);
}

/**
 * @param {Element} parent
 * @param {Node[]} wanted
 */
function patchChildren(parent, wanted) {
  /** @type {Map<string, ChildNode[]>} */
  const unused = new Map();
  for (const node of parent.childNodes) {
    const alike = unused.get(identity(node)) ?? [];
    alike.push(node);
    unused.set(identity(node), alike);
  }

  const nodes = [];
  for (const node of wanted) {
    const kept = unused.get(identity(node))?.shift();
    if (kept) copyContent(node, kept);
    nodes.push(kept ?? node);
  }

  for (const node of [...unused.values()].flat()) node.remove();
  let next = parent.firstChild;
  for (const node of nodes) {
    if (next && node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/** @param {Node} node */
function identity(node) {
  return node instanceof Element ? `${node.tagName} ${node.id} ${node.getAttribute("data-key")}` : node.nodeName;
}

/**
 * @param {Node} source
 * @param {Node} target
 */
function copyContent(source, target) {
  if (!(source instanceof Element && target instanceof Element)) {
    if (target.nodeValue !== source.nodeValue) target.nodeValue = source.nodeValue;
    return;
  }

  // Only the operator opens and closes a fold.
  for (const name of target.getAttributeNames()) {
    if (name !== "open" && !source.hasAttribute(name)) target.removeAttribute(name);
  }
  for (const { name, value } of source.attributes) {
    if (target.getAttribute(name) !== value) target.setAttribute(name, value);
  }
  if (source instanceof HTMLElement && target instanceof HTMLElement) {
    target.onclick = source.onclick;
    target.onpointermove = source.onpointermove;
    target.onpointerleave = source.onpointerleave;
  }
  patchChildren(target, [...source.childNodes]);
}
