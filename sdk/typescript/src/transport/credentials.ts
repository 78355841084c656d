/** TLS and tokens. */

import { statSync } from "node:fs";
import { isIP, type Socket } from "node:net";
import * as tls from "node:tls";
import { CallCredentials, ChannelCredentials, type experimental } from "@grpc/grpc-js";
import { readToken, type Config } from "../config";
import { clientError } from "../errors";

const NETWORK_ERRORS = new Set(["ECONNRESET", "EPIPE", "ETIMEDOUT"]);

export function createTlsContext(config: Config): tls.SecureContext | undefined {
  if (!config.tls) return undefined;
  // Before version 22.15, Node.js cannot list the system's roots and uses its own.
  const { getCACertificates: roots } = tls as { getCACertificates?: (store: string) => string[] };
  const ca = config.tls.ca ?? (roots && [...roots("default"), ...roots("system")]);
  try {
    return tls.createSecureContext({ ...config.tls, ca });
  } catch (error) {
    throw clientError(`cannot use the TLS certificate and key: ${(error as Error).message}`);
  }
}

/** Returns a function that gives the current token. */
export function tokenSource({ token, tokenFile }: Config): () => string | undefined {
  let version: string | undefined;
  return () => {
    if (!tokenFile) return token;
    try {
      const { ino, mtimeMs, size } = statSync(tokenFile);
      const current = `${ino} ${mtimeMs} ${size}`;
      if (current !== version) token = readToken(tokenFile);
      version = current;
    } catch {
      // The file is being replaced. It was valid at startup, so the previous token stays in use.
    }
    return token;
  };
}

/**
 * Secures the sockets of one channel and exposes them. grpc-js reports only whole messages, but on a slow link the
 * bytes of a partial message are the only sign that the node is alive.
 */
export class SocketCredentials extends ChannelCredentials {
  /** The latest TCP socket. */
  socket: Socket | undefined;
  /** When the latest socket connected, and how many have. */
  connectedAt = 0;
  sockets = 0;
  /** Why the latest TLS handshake failed, unless the network was at fault. */
  tlsFailure: string | undefined;

  constructor(
    private readonly host: string,
    private readonly context: tls.SecureContext | undefined,
  ) {
    super();
  }

  override _isSecure(): boolean {
    return this.context !== undefined;
  }

  override _equals(other: ChannelCredentials): boolean {
    return other === this;
  }

  override _createSecureConnector(): experimental.SecureConnector {
    return {
      connect: async (socket) => {
        // A handshake can outlast its calls, and must not keep the process alive then.
        this.socket = socket.unref();
        this.connectedAt = performance.now();
        this.sockets++;
        this.tlsFailure = undefined;
        return { socket: this.context ? await this.#handshake(socket) : socket, secure: this._isSecure() };
      },
      waitForReady: () => Promise.resolve(),
      getCallCredentials: () => CallCredentials.createEmpty(),
      destroy() {},
    };
  }

  #handshake(socket: Socket): Promise<Socket> {
    const { host, context: secureContext } = this;
    const servername = isIP(host) ? undefined : host;
    return new Promise((resolve, reject) => {
      const secured = tls.connect({ socket, host, servername, secureContext, ALPNProtocols: ["h2"] }, () =>
        resolve(secured),
      );
      // With TLS 1.3, the server rejects a client certificate only after the client has finished its handshake.
      secured.on("error", (error: Error & { code?: string; library?: string; reason?: string }) => {
        if (error.code === "ERR_SSL_WRONG_VERSION_NUMBER") this.tlsFailure = "the port does not use TLS";
        else if (!NETWORK_ERRORS.has(error.code ?? ""))
          this.tlsFailure = (error.library && error.reason) || error.message;
        reject(error);
      });
    });
  }
}
