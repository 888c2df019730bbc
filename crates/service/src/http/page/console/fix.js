// Renders a fix: a sentence in which long commands are abbreviated, and a pair of buttons that unfold and copy each command.
// Each command is copied alone, because the commands of one fix can be alternatives.
//
// Pass only fixes. An error can quote a row's text, which must never be offered as a command.

import { make } from "./dom.js";
import { capitalized } from "./format.js";
import { announce, announceError } from "./notice.js";
import { button, icon } from "./render.js";

/** @import { Child } from "./dom.js" */

const MAX_UNABBREVIATED_LENGTH = 32;
/** The words that the relay puts into a command where only the operator knows the value. */
const PLACEHOLDERS = /(?<=--[\w-]+[= ]'?)(QUEUE|KEY|WHY|ADMIN|ID)\b/g;

/** @type {Set<string>} The element IDs of the unfolded commands. */
const unfolded = new Set();

/**
 * Returns a whole fix as one element.
 * @param {string} text
 * @param {string} scope Tells this fix from the others on the page.
 * @param {Child[]} actions Further buttons.
 */
export function fixBlock(text, scope, ...actions) {
  const { words, controls, commands } = fixParts(text, scope);
  return make("div", { class: "fix" }, make("p", {}, ...words), make("div", { class: "tools" }, ...controls, ...actions), ...commands);
}

/**
 * Returns the parts of a fix, for a caller that arranges them itself.
 * @param {string} text
 * @param {string} scope
 * @returns {{words: Child[], controls: HTMLElement[], commands: HTMLElement[]}}
 */
export function fixParts(text, scope) {
  // An abbreviated command alone would not say what to do.
  const leadingCode = /^`([^`]*)`/.exec(text)?.[1] ?? "";
  const pieces = (isCommand(leadingCode) ? `Run ${text}` : capitalized(text)).split("`");
  const spans = pieces.filter((_, index) => index % 2);
  // An unpaired backtick, or one inside quotes, came from data. Where a command ends is then unknown, so none is offered.
  if (pieces.length % 2 === 0 || spans.some(hasOpenQuote)) return { words: [text], controls: [], commands: [] };

  const commands = [...new Set(spans.filter(isCommand))];
  const idOf = (/** @type {number} */ index) => `command-${encodeURIComponent(scope)}-${index}`;
  const labelOf = (/** @type {string} */ command) => (commands.length > 1 ? leadingWords(command).replace(/^pgoutbox /, "") : "Command");
  return {
    words: emphasizeFirstClause(pieces.map((piece, index) => (index % 2 ? make("code", {}, abbreviated(piece)) : piece))),
    controls: commands.map((command, index) => commandButtons(command, labelOf(command), idOf(index))),
    commands: commands.map((command, index) =>
      make("pre", { id: idOf(index), class: "command-text", hidden: unfolded.has(idOf(index)) ? null : "" }, command)),
  };
}

/** @param {string} code */
function hasOpenQuote(code) {
  return /['"]/.test(code.replace(/\\.|'[^']*'|"[^"]*"/gs, ""));
}

/**
 * A single word is only a name, and `key: value` is a setting.
 * @param {string} code
 */
function isCommand(code) {
  return /\s/.test(code) && !/^[\w.]+:\s/.test(code);
}

/** @param {string} command */
function leadingWords(command) {
  return /^\S+( \w[\w.-]{0,19}(?= |$)){0,2}/.exec(command)?.[0] ?? "";
}

/** @param {string} code */
function abbreviated(code) {
  return isCommand(code) && code.length > MAX_UNABBREVIATED_LENGTH ? `${leadingWords(code)}\u00a0…` : code;
}

/**
 * Makes the words before the first colon, semicolon or aside bold, because they say what to do.
 * @param {Child[]} words
 * @returns {Child[]}
 */
function emphasizeFirstClause(words) {
  for (const [index, word] of words.entries()) {
    const end = typeof word === "string" ? word.search(/[;:] |, which | \(/) : -1;
    if (typeof word === "string" && end >= 0) {
      return [make("b", {}, ...words.slice(0, index), word.slice(0, end)), word.slice(end), ...words.slice(index + 1)];
    }
  }
  return words;
}

/**
 * @param {string} command
 * @param {string} label
 * @param {string} id The ID of the element with the command's text.
 */
function commandButtons(command, label, id) {
  const toggle = () => setUnfolded(id, !unfolded.has(id));
  const unfoldButton = button("unfold", label, toggle, { "aria-expanded": String(unfolded.has(id)), "aria-controls": id });
  const copyButton = button("copy", "Copy", () => copy(command, id), { class: "main", "aria-label": `Copy ${abbreviated(command)}` });
  copyButton.prepend(icon("copy"));
  return make("div", { class: "command" }, unfoldButton, copyButton);
}

/**
 * @param {string} id
 * @param {boolean} isUnfolded
 */
function setUnfolded(id, isUnfolded) {
  if (isUnfolded) unfolded.add(id);
  else unfolded.delete(id);
  document.getElementById(id)?.toggleAttribute("hidden", !isUnfolded);
  document.querySelector(`[aria-controls="${CSS.escape(id)}"]`)?.setAttribute("aria-expanded", String(isUnfolded));
}

/**
 * @param {string} command
 * @param {string} id
 */
async function copy(command, id) {
  try {
    await navigator.clipboard.writeText(command);
  } catch {
    // The Clipboard API is missing on plain HTTP and may be denied, but a selection can still be copied.
    setUnfolded(id, true);
    const element = document.getElementById(id);
    if (element) getSelection()?.selectAllChildren(element);
    if (!document.execCommand("copy")) return announceError("The command is selected. Press Ctrl+C to copy it.");
  }
  const placeholders = [...new Set(command.match(PLACEHOLDERS))].map((word) => `\`${word}\``);
  announce(`Copied the command.${placeholders.length ? ` Replace ${placeholders.join(" and ")} before you run it.` : ""}`);
}
