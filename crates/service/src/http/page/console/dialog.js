// Asks the operator to confirm an action in a modal dialog. Polling never touches a dialog, so typed input stays.

import { describeError } from "./api.js";
import { make, patch, restoreFocus } from "./dom.js";
import { announceError } from "./notice.js";
import { button, prose } from "./render.js";

/**
 * Shows a dialog, and calls `act` with its fields on confirmation. If that fails, the dialog stays open with the error.
 * @param {{title: string, content: Node[], confirmLabel: string}} question
 * @param {(fields: Record<string, string>) => Promise<void>} act
 * @returns {Promise<void>} It resolves when the dialog has closed.
 */
export function confirmAction({ title, content, confirmLabel }, act) {
  const dialog = make("dialog", { class: "action", "aria-label": title });
  const error = make("p", { class: "error", role: "alert" });
  const confirm = make("button", { type: "submit", class: "main" }, confirmLabel);
  const close = button("close", "Close", () => dialog.close());
  const form = make("form", {}, make("h2", {}, title), ...content, error, make("div", { class: "tools" }, confirm, close));
  // A second press of Enter must not confirm a question that the operator has not read.
  close.autofocus = !form.querySelector("input");

  onSubmit(form, async (fields) => {
    try {
      await act(fields);
      dialog.close();
    } catch (failure) {
      if (dialog.open) patch(error, prose(describeError(failure)));
      else announceError(describeError(failure));
    }
  });
  const opener = document.activeElement;
  dialog.onclose = () => {
    dialog.remove();
    // The browser returns the focus to the opener, unless that has disappeared meanwhile.
    if (opener instanceof HTMLElement && document.activeElement === document.body) restoreFocus(opener);
  };
  dialog.append(form);
  document.body.append(dialog);
  dialog.showModal();
  return new Promise((resolve) => dialog.addEventListener("close", () => resolve()));
}

/**
 * Calls `act` with the fields that are filled in whenever `form` is submitted, unless its previous call is still running.
 * @param {HTMLFormElement} form
 * @param {(fields: Record<string, string>) => Promise<void>} act
 */
export function onSubmit(form, act) {
  form.onsubmit = async (event) => {
    event.preventDefault();
    if (form.hasAttribute("aria-busy")) return;

    const fields = [...new FormData(form)].map(([name, value]) => [name, String(value)]);
    form.setAttribute("aria-busy", "true");
    try {
      await act(Object.fromEntries(fields.filter(([, value]) => value)));
    } finally {
      form.removeAttribute("aria-busy");
    }
  };
}

/**
 * @param {string} label
 * @param {{name: string} & Record<string, string>} attributes
 */
export function textField(label, attributes) {
  return make("label", {}, label, make("input", { autocomplete: "off", spellcheck: "false", ...attributes }));
}
