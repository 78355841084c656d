// Gets an ID token from an OpenID Connect provider, with the authorization code flow and PKCE.
//
// `beginSignIn` stores a request in the tab and leaves for the provider, which redirects back with a code.
// `finishSignIn` exchanges the code, and checks that the token answers that request. The node verifies the token.
// A tab with an open form must not leave, so `signInWithPopup` sends a pop-up instead, which passes the response back.
// Only a click starts the flow, so a failure cannot cause a redirect loop.

import { decodeBytes } from "./bytes.js";

/**
 * @typedef {{ name: string, issuer: string, clientId: string, scopes: string[], authorizationEndpoint: string,
 *   tokenEndpoint: string }} Provider
 * @typedef {{ provider: Provider, state: string, nonce: string, verifier: string, page: string }} SignInRequest
 */

const REQUEST_KEY = `wharf.sign-in:${location.pathname}`;
const PROMPT_KEY = `wharf.prompt:${location.pathname}`;
const REDIRECT_URI = location.origin + location.pathname;
/** Starts the `state` of a pop-up's request. */
const POPUP = "popup.";
const EXCHANGE_TIMEOUT_MS = 30_000;

/** @type {(bytes: Uint8Array) => string} */
const base64Url = (bytes) =>
  btoa(String.fromCharCode(...bytes))
    .replaceAll("+", "-")
    .replaceAll("/", "_")
    .replaceAll("=", "");

const randomText = () => base64Url(crypto.getRandomValues(new Uint8Array(32)));

/**
 * The unverified claims of a JWT, or undefined for any other token.
 * @param {string} token
 * @returns {Record<string, unknown> | undefined}
 */
export function claimsOf(token) {
  const payload = token.split(".")[1]?.replaceAll("-", "+").replaceAll("_", "/");
  try {
    return payload ? JSON.parse(new TextDecoder().decode(decodeBytes(payload))) : undefined;
  } catch {
    return undefined;
  }
}

/**
 * @param {AbortSignal} signal
 * @returns {Promise<Provider[]>}
 */
export async function listProviders(signal) {
  const response = await fetch("v1/sign-in", { signal });
  if (!response.ok) throw new Error(`HTTP ${response.status}`);
  return (await response.json()).providers;
}

/** Makes the next sign-in ask for credentials. The provider would otherwise reuse its own session. */
export function forgetAccount() {
  sessionStorage.setItem(PROMPT_KEY, "login");
}

/**
 * Leaves for the provider. Needs a secure context.
 * @param {Provider} provider
 * @param {string} page The hash to return to.
 */
export async function beginSignIn(provider, page) {
  const { url, request } = await prepare(provider, page, randomText());
  sessionStorage.setItem(REQUEST_KEY, JSON.stringify(request));
  location.assign(url);
}

/**
 * Signs in without leaving this page, and returns the ID token. It never settles if the user closes the pop-up.
 * @param {Provider} provider
 */
export async function signInWithPopup(provider) {
  const { url, request } = await prepare(provider, "", POPUP + randomText());
  const popup = open(url, "_blank", "popup,width=520,height=720");
  if (!popup) throw new Error("The browser blocked the sign-in window. Allow pop-ups for this page.");
  popup.opener = null;
  const channel = new BroadcastChannel(request.state);
  /** @type {MessageEvent<string>} */
  const message = await new Promise((resolve) => (channel.onmessage = resolve));
  channel.close();
  return redeem(request, message.data);
}

/** In a pop-up, passes the provider's response to the tab that opened it, and closes. Returns false in any other tab. */
export function returnToOpener() {
  const state = new URLSearchParams(location.search).get("state");
  if (!state?.startsWith(POPUP)) return false;
  new BroadcastChannel(state).postMessage(location.search);
  close();
  return true;
}

/**
 * @param {Provider} provider
 * @param {string} page
 * @param {string} state
 * @returns {Promise<{ url: URL, request: SignInRequest }>}
 */
async function prepare(provider, page, state) {
  const [nonce, verifier] = [randomText(), randomText()];
  const challenge = await crypto.subtle.digest("SHA-256", new TextEncoder().encode(verifier));
  const url = new URL(provider.authorizationEndpoint);
  const parameters = {
    response_type: "code",
    client_id: provider.clientId,
    redirect_uri: REDIRECT_URI,
    scope: provider.scopes.join(" "),
    state,
    nonce,
    code_challenge: base64Url(new Uint8Array(challenge)),
    code_challenge_method: "S256",
    prompt: sessionStorage.getItem(PROMPT_KEY),
  };
  for (const [name, value] of Object.entries(parameters)) if (value) url.searchParams.set(name, value);
  return { url, request: { provider, state, nonce, verifier, page } };
}

/** Whether the page's URL holds a provider's response. */
export function isRedirectedBack() {
  const query = new URLSearchParams(location.search);
  return query.has("code") || query.has("error");
}

/** Replaces the response in the URL with the page on which the sign-in began, and returns the ID token. */
export async function finishSignIn() {
  const query = location.search;
  /** @type {SignInRequest | null} */
  const request = JSON.parse(sessionStorage.getItem(REQUEST_KEY) ?? "null");
  sessionStorage.removeItem(REQUEST_KEY);
  history.replaceState(null, "", REDIRECT_URI + (request?.page ?? ""));
  return redeem(request, query);
}

/**
 * Checks the provider's response to a request, and returns the ID token.
 * @param {SignInRequest | null} request
 * @param {string} query
 */
async function redeem(request, query) {
  const response = Object.fromEntries(new URLSearchParams(query));
  // Anyone can write a link to the console, so not even an error is shown before the state matches.
  if (!request || response.state !== request.state)
    throw new Error("This tab did not start that sign-in, or has already finished it. Sign in again.");
  const { name, issuer, clientId } = request.provider;
  if ((response.iss ?? issuer) !== issuer) throw new Error(`The response is from another issuer than ${name}.`);
  if (!response.code) throw refusal(name, response);

  const token = await exchange(request, response.code);
  const claims = claimsOf(token);
  if (claims?.nonce !== request.nonce || claims.iss !== issuer || ![claims.aud].flat().includes(clientId))
    throw new Error(`The ID token from ${name} has the wrong nonce, issuer or audience.`);
  sessionStorage.removeItem(PROMPT_KEY);
  return token;
}

/**
 * @param {SignInRequest} request
 * @param {string} code
 * @returns {Promise<string>}
 */
async function exchange({ provider, verifier }, code) {
  const response = await fetch(provider.tokenEndpoint, {
    method: "POST",
    body: new URLSearchParams({
      grant_type: "authorization_code",
      client_id: provider.clientId,
      redirect_uri: REDIRECT_URI,
      code,
      code_verifier: verifier,
    }),
    redirect: "error",
    signal: AbortSignal.timeout(EXCHANGE_TIMEOUT_MS),
  }).catch(() => {
    throw new Error(`${provider.name} is unreachable, or does not allow requests from ${location.origin} (CORS).`);
  });
  const body = await response.json().catch(() => undefined);
  if (body?.error) throw refusal(provider.name, body);
  if (typeof body?.id_token === "string") return body.id_token;
  throw new Error(`${provider.name} returned no ID token (HTTP ${response.status}).`);
}

/** @type {(provider: string, response: Record<string, string>) => Error} */
const refusal = (provider, { error = "no code", error_description: description }) =>
  new Error(`${provider} returned ${error}${description ? `: ${description}` : "."}`);
