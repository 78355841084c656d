/** The gRPC framing of one call on an HTTP/2 stream. Requests are buffered until the connection is established. */

import { constants, type ClientHttp2Session, type ClientHttp2Stream } from "node:http2";
import { createError, unreachable, type WharfError } from "../errors";
import { MAX_MESSAGE_BYTES } from "../limits";
import { callError, type Metadata } from "../wire/status";

/** A compression flag and a 32-bit length precede each message. */
const PREFIX_BYTES = 5;
const HEADERS = { ":method": "POST", "content-type": "application/grpc", te: "trailers", "user-agent": "wharf-node" };

export interface StreamListener {
  headers(metadata: Metadata): void;
  message(bytes: Buffer): void;
  end(error: WharfError | undefined, trailers: Metadata): void;
}

export class Stream {
  /** The node has sent response headers without a status, so it did not reject the call at its start. */
  accepted = false;
  #http: ClientHttp2Stream | undefined;
  readonly #unsent: Buffer[] = [];
  #sendClosed = false;
  #ended = false;
  #chunks: Buffer[] = [];
  #buffered = 0;
  #needed = PREFIX_BYTES;

  constructor(
    private readonly addr: string,
    private readonly headers: Metadata,
    private readonly listener: StreamListener,
  ) {}

  start(session: ClientHttp2Session): void {
    // The default authority lacks the brackets of an IPv6 address, and servers reject that.
    const http = (this.#http = session.request({ ...HEADERS, ":authority": this.addr, ...this.headers }));
    let trailers: Metadata | undefined;
    let cause = "the stream ended without a status";
    const end = (): void => {
      const error = trailers && callError(trailers, this.addr);
      if (error || (trailers && http.readableEnded && this.#buffered === 0)) this.#end(error, trailers);
      else if (http.rstCode === constants.NGHTTP2_REFUSED_STREAM)
        this.#end(unreachable(`${this.addr} refused the call`));
      else
        this.#end(
          createError({ code: "UNAVAILABLE", reason: "", message: `${this.addr}: ${cause}`, outcomeUnknown: true }),
        );
    };
    http.on("response", (headers) => {
      this.accepted = headers[":status"] === 200 && !("grpc-status" in headers);
      if (this.accepted) this.listener.headers(headers);
      else this.#end(callError(headers, this.addr), headers);
    });
    http.on("data", (chunk: Buffer) => this.#receive(chunk));
    http.on("trailers", (received: Metadata) => (trailers = received));
    http.on("error", (error: Error) => (cause = error.message));
    http.on("end", end).on("close", end);
    for (const frame of this.#unsent.splice(0)) http.write(frame);
    if (this.#sendClosed) http.end();
  }

  write(message: Buffer): void {
    const frame = Buffer.allocUnsafe(PREFIX_BYTES + message.length);
    frame[0] = 0;
    frame.writeUInt32BE(message.length, 1);
    message.copy(frame, PREFIX_BYTES);
    if (!this.#http) this.#unsent.push(frame);
    else if (this.#http.writable) this.#http.write(frame);
  }

  closeSend(): void {
    this.#sendClosed = true;
    this.#http?.end();
  }

  pause(): void {
    this.#http?.pause();
  }

  resume(): void {
    this.#http?.resume();
  }

  /** Ends the call without notifying the listener. */
  cancel(): void {
    if (this.#ended) return;
    this.#ended = true;
    this.#http?.resume().close(constants.NGHTTP2_CANCEL);
  }

  #receive(chunk: Buffer): void {
    if (this.#ended) return;
    this.#chunks.push(chunk);
    this.#buffered += chunk.length;
    if (this.#buffered < this.#needed) return;
    let bytes = Buffer.concat(this.#chunks);
    while (bytes.length >= PREFIX_BYTES && !this.#ended) {
      this.#needed = PREFIX_BYTES + bytes.readUInt32BE(1);
      if (bytes[0] !== 0 || this.#needed > PREFIX_BYTES + MAX_MESSAGE_BYTES) return this.#end(undecodable(this.addr));
      if (bytes.length < this.#needed) break;
      this.listener.message(bytes.subarray(PREFIX_BYTES, this.#needed));
      bytes = bytes.subarray(this.#needed);
      this.#needed = PREFIX_BYTES;
    }
    this.#chunks = bytes.length > 0 ? [bytes] : [];
    this.#buffered = bytes.length;
  }

  #end(error: WharfError | undefined, trailers?: Metadata): void {
    if (this.#ended) return;
    // Servers limit the rate of resets, so a call that has its status is closed normally.
    if (trailers) this.closeSend();
    else this.cancel();
    this.#ended = true;
    this.listener.end(error, trailers ?? {});
  }
}

export function undecodable(addr: string): WharfError {
  const message = `${addr} sent a response that cannot be decoded`;
  return createError({ code: "INTERNAL", reason: "CLIENT", message, outcomeUnknown: true });
}
