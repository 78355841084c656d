// Matches permissions on queues as src/base/types/permission.rs does. The server enforces them; the console uses them
// only to leave out what would be denied.

/** @typedef {"submit" | "read" | "read-payload" | "signal" | "manage"} Action */

/** @type {Record<string, Action[]>} */
const INCLUDED = { manage: ["read", "signal"], "read-payload": ["read"] };

/**
 * @param {string[]} permissions Canonical entries, such as `admin` or `read:orders/*`.
 * @param {Action} action
 * @param {string} [queue] Default: any queue.
 */
export function allows(permissions, action, queue) {
  return permissions.some((permission) => {
    const [granted = "", pattern = "*"] = permission.split(":");
    const includes = granted === action || granted === "admin" || INCLUDED[granted]?.includes(action);
    return includes && (queue === undefined || matchesQueue(pattern, queue));
  });
}

/**
 * @param {string} pattern
 * @param {string} queue
 */
export function matchesQueue(pattern, queue) {
  const [shortPattern = "", name = ""] = [pattern, queue].map((text) => text.replace(/^default\//, ""));
  if (shortPattern !== pattern && name.includes("/")) return false;
  const [head = "", ...parts] = shortPattern.split("*");
  const tail = parts.pop();
  if (tail === undefined) return head === name;
  let position = head.length;
  for (const part of parts) {
    const found = name.indexOf(part, position);
    if (found < 0) return false;
    position = found + part.length;
  }
  return name.startsWith(head) && name.slice(position).endsWith(tail);
}
