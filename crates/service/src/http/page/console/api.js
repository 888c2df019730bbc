// Sends the web UI's requests to the relay, with the token that this browser remembers.

/** This is longer than the time after which the relay closes a connection. */
const REQUEST_TIMEOUT_MS = 12_000;

/** Several relays can be behind one origin, each under its own path. */
const TOKEN_KEY = `token ${location.pathname}`;

/** The path of the overview that lists this relay, or null if the relay is not one of a directory. */
export const OVERVIEW_PATH = /^(.*\/)relays\/[^/]+\/$/.exec(location.pathname)?.[1] ?? null;

/** @param {string} token */
export function rememberToken(token) {
  // An overview's new token replaces the older ones of its relays.
  for (const key of Object.keys(localStorage)) {
    if (key.startsWith(`${TOKEN_KEY}relays/`)) localStorage.removeItem(key);
  }
  localStorage.setItem(TOKEN_KEY, token);
}

/** A relay without a token of its own uses the overview's, so that no link has to contain it. */
function rememberedToken() {
  return localStorage.getItem(TOKEN_KEY) ?? (OVERVIEW_PATH && localStorage.getItem(`token ${OVERVIEW_PATH}`));
}

/**
 * Sends a GET, or a POST if there is a `request`. A refusal throws an error with the property `fix`.
 * @template T
 * @param {string} path
 * @param {object} [request]
 * @returns {Promise<T>}
 */
export async function ask(path, request) {
  const token = rememberedToken();
  let response;
  let answer;
  try {
    response = await fetch(path, {
      method: request ? "POST" : "GET",
      headers: { "Content-Type": "application/json", ...(token && { Authorization: `Bearer ${token}` }) },
      body: request && JSON.stringify(request),
      signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS),
    });
    answer = await response.json();
  } catch (cause) {
    const message = describeMissingAnswer(cause, response);
    const fix = request && "the request may have taken effect, so look at the page before you repeat it";
    throw Object.assign(new Error(message, { cause }), { fix });
  }
  if (response.ok) return answer;
  throw Object.assign(new Error(answer.error), { fix: answer.fix });
}

/**
 * Says why a request has no answer. A browser's own message, such as "Failed to fetch", does not.
 * @param {unknown} cause
 * @param {Response | undefined} response
 */
function describeMissingAnswer(cause, response) {
  if (cause instanceof DOMException && cause.name === "TimeoutError") return `the relay did not answer within ${REQUEST_TIMEOUT_MS / 1000} s`;
  if (response && cause instanceof SyntaxError) return `the answer has the HTTP status ${response.status}, and none of the relay's data`;
  return "the connection to the relay has failed";
}

/**
 * Returns the message of a failed request, followed by its fix.
 * @param {unknown} error
 */
export function describeError(error) {
  if (!(error instanceof Error)) return String(error);
  return "fix" in error && error.fix ? `${error.message} – ${error.fix}` : error.message;
}
