// Keeps the relay's token, which the operator brings in a link or types, and offers to sign in while it is missing.

import { ask, rememberToken } from "./api.js";
import { confirmAction, textField } from "./dialog.js";
import { find, make, patch } from "./dom.js";
import { button, prose } from "./render.js";

/** @import { Page } from "./types.js" */

const LINK_FRAGMENT = "#token=";

/** Remembers the token in the address, and removes it from there, so that the address can be shared. */
export function takeTokenFromLink() {
  if (!location.hash.startsWith(LINK_FRAGMENT)) return;
  rememberToken(new URLSearchParams(location.hash.slice(1)).get("token") ?? "");
  history.replaceState(null, "", location.pathname + location.search);
}

/** @param {Page} page */
export function displayTokenNotice({ token_fix }) {
  const notice = find("#token-notice");
  notice.hidden = !token_fix;
  const text = make("p", {}, ...prose(`To see events and errors, or to act, ${token_fix}.`));
  patch(notice, token_fix ? [text, button("sign-in", "Enter the token…", signIn)] : []);
}

async function signIn() {
  const content = [textField("Token", { name: "token", type: "password", required: "" })];
  await confirmAction({ title: "Sign in", content, confirmLabel: "Sign in" }, async ({ token }) => {
    rememberToken(token.trim());
    // Unlike the page's data, this is refused without a valid token.
    await ask("reload");
  });
}
