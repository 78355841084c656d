/** Milliseconds for a timeout that a test waits for, and that must outlast a stall of the machine. */
export const STALL_MS = 6_000;
