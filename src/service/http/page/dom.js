// Small tools: elements, texts and figures. Whatever comes from the relay goes in as text, never as HTML.

export const find = (selector, within = document) => within.querySelector(selector);

// Escapes the characters that change the direction of text, which could otherwise reverse the rest
// of a sentence.
const escapeDirection = (text) => text.replace(/\p{Bidi_Control}/gu, (it) => `\\u{${it.codePointAt(0).toString(16)}}`);

// An element with attributes and children; a child may be a text, and `null` is none.
export function make(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (name === "onclick") element.addEventListener("click", value);
    else if (value !== null) element.setAttribute(name, value);
  }
  element.append(...children.filter((child) => child !== null).map((child) => (typeof child === "string" ? escapeDirection(child) : child)));
  return element;
}

// Replaces the children only if `data`, which they are made of, has changed: whoever reads, selects or listens is not
// disturbed. What had the keyboard's focus has it again.
export function show(element, data, children) {
  const key = JSON.stringify(data);
  if (element.shown === key) return;
  element.shown = key;
  const focused = element.contains(document.activeElement) && document.activeElement.dataset.key;
  element.replaceChildren(...children());
  if (focused) find(`[data-key="${CSS.escape(focused)}"]`, element)?.focus({ preventScroll: true });
}

// Text between backticks is code. The relay writes commands so that they contain no backtick.
const pieces = (text) => text.split("`").map((part, index) => ({ code: index % 2 === 1, text: part }));

const hasOpenQuote = (code) => /['"]/.test(code.replace(/\\.|'[^']*'|"[^"]*"/gs, ""));

export const prose = (text) => pieces(text).map((it) => (it.code ? make("code", {}, it.text) : escapeDirection(it.text)));

export const write = (element, text) => show(element, text, () => prose(text));

// What to type: one sentence, in which each command has a button that copies it. A single word is only a name.
// Pass only fixes: reasons quote row text, and go through `prose`.
export function fix(text) {
  const all = pieces(text);
  // An unpaired backtick, or one inside quotes, came from data. Where a command ends is then unknown: offer none.
  if (all.at(-1).code || all.some((it) => it.code && hasOpenQuote(it.text))) return [make("span", {}, text)];
  const codeOrCommand = (code) => (/\s/.test(code) ? command(code) : make("code", {}, code));
  return all.filter((it) => it.text).map((it) => (it.code ? codeOrCommand(it.text) : escapeDirection(it.text)));
}

function command(text) {
  const copy = async (event) => {
    const button = event.currentTarget;
    button.textContent = (await copyText(text, button.previousSibling)) ? "Copied" : "Press Ctrl+C";
    setTimeout(() => (button.textContent = "Copy"), 2000);
  };
  const button = make("button", { type: "button", onclick: copy, "data-key": text, "aria-label": `Copy ${text}` }, "Copy");
  return make("span", { class: "command" }, make("code", {}, text), button);
}

// Returns whether it copied. The Clipboard API is missing on plain HTTP and may be denied; copying a selection still works.
async function copyText(text, element) {
  try {
    await navigator.clipboard.writeText(text);
    return true;
  } catch {
    getSelection().selectAllChildren(element);
    return document.execCommand("copy");
  }
}

export function bytes(count) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const unit = Math.min(Math.max(Math.floor(Math.log2(count || 1) / 10), 0), 4);
  return `${Number((count / 2 ** (10 * unit)).toPrecision(3))} ${units[unit]}`;
}

export function duration(seconds) {
  if (seconds < 1) return `${Number((seconds * 1000).toPrecision(2))} ms`;
  if (seconds < 60) return `${Number(seconds.toPrecision(2))} s`;
  const [size, unit] = [[86400, "d"], [3600, "h"], [60, "min"]].find(([size]) => seconds >= size);
  return `${Math.floor(seconds / size)} ${unit}`;
}

export const rate = (count) => `${Number(count.toPrecision(count < 100 ? 2 : 3)).toLocaleString("en")}/s`;

export const clock = (time) => new Date(time).toLocaleTimeString("en-GB");

export const toned = (tone, ...children) => make("li", { "data-tone": tone }, make("span", { class: "mark", "aria-hidden": "true" }), ...children);
