// Sends the web UI's requests to the relay, with the token that the operator has entered.

/** This is longer than the time after which the relay closes a connection. */
const REQUEST_TIMEOUT_MS = 12_000;

/**
 * Sends a GET, or a POST if there is a `request`. A refusal throws an error with the properties `fix` and `needsToken`.
 * @template T
 * @param {string} path
 * @param {object} [request]
 * @returns {Promise<T>}
 */
export async function ask(path, request) {
  const token = sessionStorage.getItem("token");
  const response = await fetch(path, {
    method: request ? "POST" : "GET",
    headers: { "Content-Type": "application/json", ...(token && { Authorization: `Bearer ${token}` }) },
    body: request && JSON.stringify(request),
    signal: AbortSignal.timeout(REQUEST_TIMEOUT_MS),
  });
  const answer = await response.json();
  if (response.ok) return answer;
  // The operator has entered another token while this request was under way.
  if (response.status === 401 && token !== sessionStorage.getItem("token")) return ask(path, request);
  throw Object.assign(new Error(answer.error), { fix: answer.fix, needsToken: response.status === 401 });
}

/**
 * Returns the message of a failed request, followed by its fix.
 * @param {unknown} error
 */
export function describeError(error) {
  if (!(error instanceof Error)) return String(error);
  return "fix" in error && error.fix ? `${error.message} – ${error.fix}` : error.message;
}
