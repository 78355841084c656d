// A reverse proxy that serves a node under /wharf/, as nginx would.

import { once } from "node:events";
import { readFile } from "node:fs/promises";
import { createServer, request } from "node:http";
import { extname } from "node:path";

const PREFIX = "/wharf";
const SOURCES = new URL("../../../src/console/", import.meta.url);
/** Stands for the `assets/HASH/` that a node writes into the page. */
const VERSIONED = "assets/0123456789abcdef/";
const TYPES = { ".html": "text/html", ".js": "text/javascript", ".css": "text/css", ".svg": "image/svg+xml" };

/** Whether the static files come from src/console instead of the node. */
export const FROM_DISK = process.env.CONSOLE_FROM_DISK === "1";

/** With `credentials`, the proxy requires basic authentication. */
export async function startProxy(target, credentials) {
  const readPolicy = async () => (await fetch(target)).headers.get("content-security-policy");
  let policy = await readPolicy();
  const server = createServer(async (incoming, outgoing) => {
    if (
      credentials &&
      // Chromium sometimes fetches the tab's icon without the credentials that Playwright supplies.
      !incoming.url.endsWith("/logo.svg") &&
      incoming.headers.authorization !== `Basic ${btoa(`${credentials.username}:${credentials.password}`)}`
    )
      return outgoing.writeHead(401, { "WWW-Authenticate": 'Basic realm="proxy"' }).end("Authorization Required");
    if (!incoming.url.startsWith(`${PREFIX}/`)) return outgoing.writeHead(404).end();
    const path = incoming.url.slice(PREFIX.length);
    const isPage = path.split("?")[0] === "/";
    const file = isPage ? "index.html" : /^\/(assets\/[\w/-]+\.\w+)$/.exec(path)?.[1].replace(VERSIONED, "assets/");
    if (FROM_DISK && file) {
      // The policy lists the identity providers, which can change.
      if (isPage) policy = await readPolicy().catch(() => policy);
      outgoing.writeHead(200, { "Content-Type": TYPES[extname(file)], "Content-Security-Policy": policy });
      const text = await readFile(new URL(file, SOURCES), "utf8");
      return outgoing.end(isPage ? text.replaceAll('"assets/', `"${VERSIONED}`) : text);
    }
    const upstream = request(
      target,
      { path, method: incoming.method, headers: incoming.headers, agent: false },
      (response) => {
        response.on("error", () => outgoing.destroy()).pipe(outgoing.writeHead(response.statusCode, response.headers));
      },
    );
    upstream.on("error", () =>
      outgoing.headersSent ? outgoing.destroy() : outgoing.writeHead(502).end("Bad Gateway"),
    );
    incoming.pipe(upstream);
  });
  await once(server.listen(0, "127.0.0.1").unref(), "listening");
  return `http://127.0.0.1:${server.address().port}${PREFIX}/`;
}
