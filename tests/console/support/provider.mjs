// A real OpenID Connect provider on loopback. Its login page has a link for each account.

import { generateKeyPairSync, randomUUID } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import { Provider } from "oidc-provider";

const CLIENT_ID = "console";
const DEVICE_GRANT = "urn:ietf:params:oauth:grant-type:device_code";
const GROUPS = { zoë: ["staff", "sre"], bob: ["staff"], guest: ["visitors"] };
const HOUR = 3600;

export const ALL_SCOPES = ["openid", "email", "groups"];
export const REFUSAL = "<img src=x onerror=alert(1)> is not assigned";

const claimsOf = (name) => ({ sub: `id-${name}`, email: `${name}@example.com`, groups: GROUPS[name] });

function showForm(context, form, id, label) {
  context.body = `<!doctype html>${form}<button form="${id}">${label}</button>`;
}

export class TestProvider {
  /** While true, the provider drops every request. It keeps its port. */
  isDown = false;
  /** The URL of each request. */
  requests = [];
  /** The path and the fields of each form that was posted. */
  forms = [];
  issuesRefreshTokens = true;
  /** The scopes to which each account consents. */
  grantedScopes = ALL_SCOPES;
  /** The lifetime of new ID tokens, in seconds. */
  lifetime = HOUR;
  /** The id of each consent, in order. */
  #grants = [];
  #keys = [];
  #redirectUris;
  #provider;

  /** With the host `localhost`, browsers treat the provider as another site than the nodes. */
  static async start(host, redirectUris) {
    const self = new TestProvider();
    self.server = createServer((request, response) => self.#serve(request, response));
    await once(self.server.listen(0, "127.0.0.1"), "listening");
    self.issuer = `http://${host}:${self.server.address().port}`;
    self.#redirectUris = redirectUris;
    self.rotate();
    return self;
  }

  /** Signs with a new key from now on, and publishes only that and the previous one. */
  rotate() {
    const pair = generateKeyPairSync("rsa", { modulusLength: 2048, privateKeyEncoding: { format: "jwk" } });
    this.#keys = [pair.privateKey, ...this.#keys.slice(0, 1)];
    this.#provider = new Provider(this.issuer, {
      jwks: { keys: this.#keys },
      clients: [
        {
          client_id: CLIENT_ID,
          token_endpoint_auth_method: "none",
          redirect_uris: this.#redirectUris,
          grant_types: ["authorization_code", "refresh_token", DEVICE_GRANT],
          // A native client's redirect to loopback can use any port.
          application_type: this.#redirectUris.every((uri) => new URL(uri).port) ? "web" : "native",
        },
      ],
      pkce: { required: () => true },
      claims: { openid: ["sub"], email: ["email"], groups: ["groups"] },
      conformIdTokenClaims: false,
      // As Keycloak does, without the scope `offline_access`.
      issueRefreshToken: () => this.issuesRefreshTokens,
      findAccount: (_, accountId) => ({ accountId, claims: () => claimsOf(accountId.slice("id-".length)) }),
      clientBasedCORS: (_, origin) => this.#redirectUris.some((uri) => new URL(uri).origin === origin),
      cookies: { keys: [randomUUID()] },
      ttl: {
        ...{ AccessToken: HOUR, DeviceCode: HOUR, Grant: HOUR, Interaction: HOUR, RefreshToken: HOUR, Session: HOUR },
        IdToken: () => this.lifetime,
      },
      // The built-in pages load fonts from the internet.
      features: {
        devInteractions: { enabled: false },
        revocation: { enabled: true },
        deviceFlow: {
          enabled: true,
          userCodeInputSource: (context, form) => showForm(context, form, "op.deviceInputForm", "Continue"),
          userCodeConfirmSource: (context, form) => showForm(context, form, "op.deviceConfirmForm", "Confirm"),
          successSource: (context) => (context.body = "The device is signed in."),
        },
      },
      renderError: (context, error) => (context.body = error),
    });
    this.#provider.use(async (context, next) => {
      await next();
      if (context.oidc?.body) this.forms.push({ path: context.path, fields: context.oidc.body });
    });
  }

  /** Runs `wharf auth provider set`. */
  register(cluster, name, mappings) {
    const command = `auth provider set ${name} --issuer ${this.issuer} --audience wharf --claim groups --timeout 2m`;
    const signIn = `--client-id ${CLIENT_ID} --scope email --scope groups`;
    return cluster.nodes.run(...`${command} ${signIn}`.split(" "), ...mappings.map((mapping) => `--map=${mapping}`));
  }

  /** Issues a new ID token without a browser. */
  async issue(name, seconds = HOUR) {
    const provider = this.#provider;
    const token = new provider.IdToken(claimsOf(name), { client: await provider.Client.find(CLIENT_ID) });
    token.scope = "openid email groups";
    token.set("nonce", randomUUID());
    return token.issue({ use: "idtoken", expiresAt: Math.ceil(Date.now() / 1000) + seconds });
  }

  /** Withdraws the latest consent, so that its refresh token is refused. */
  async withdrawConsent() {
    await (await this.#provider.Grant.find(this.#grants.at(-1))).destroy();
  }

  requestsFor(path) {
    return this.requests.filter((url) => url.pathname === path);
  }

  lastForm(path) {
    return this.forms.findLast((form) => form.path === path).fields;
  }

  close() {
    this.server.close().closeAllConnections();
  }

  #serve(request, response) {
    if (this.isDown) return response.destroy();
    const url = new URL(request.url, this.issuer);
    this.requests.push(url);
    if (url.pathname === "/favicon.ico") return response.writeHead(204).end();
    if (!url.pathname.startsWith("/interaction/")) return this.#provider.callback()(request, response);
    if (url.search) return this.#logIn(url.searchParams.get("as"), request, response);
    const links = [...Object.keys(GROUPS), "unassigned"].map((name) => `<p><a href="?as=${name}">${name}</a>`);
    response.writeHead(200, { "Content-Type": "text/html; charset=utf-8" }).end(links.join(""));
  }

  async #logIn(name, request, response) {
    const finish = (result) => this.#provider.interactionFinished(request, response, result);
    if (!GROUPS[name]) return finish({ error: "access_denied", error_description: REFUSAL });
    const accountId = claimsOf(name).sub;
    const grant = new this.#provider.Grant({ accountId, clientId: CLIENT_ID });
    for (const scope of ALL_SCOPES) {
      if (this.grantedScopes.includes(scope)) grant.addOIDCScope(scope);
      else grant.rejectOIDCScope(scope);
    }
    this.#grants.push(await grant.save());
    return finish({ login: { accountId }, consent: { grantId: this.#grants.at(-1) } });
  }
}
