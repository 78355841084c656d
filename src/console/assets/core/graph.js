// Filters a directed graph and lays it out in columns, from left to right (a simplified Sugiyama layout).

/**
 * @typedef {{ from: string, to: string }} Edge
 * @typedef {{ x: number, y: number }} Point
 * @typedef {{ column: number, y: number, height: number, before: Slot[], after: Slot[] }} Slot A node, or the place
 *   where a long edge crosses a column.
 */

export const NODE_WIDTH = 176;
export const NODE_HEIGHT = 54;
const COLUMN_GAP = 44;
const ROW_GAP = 14;
const GROUP_GAP = 30;
const SWEEPS = 3;

/**
 * Finds the given nodes and all nodes that they lead to.
 * @param {Iterable<string>} start
 * @param {Edge[]} edges
 */
export function reachable(start, edges) {
  const outgoing = Map.groupBy(edges, (edge) => edge.from);
  const found = new Set(start);
  for (const id of found) for (const edge of outgoing.get(id) ?? []) found.add(edge.to);
  return found;
}

/** @type {(edges: Edge[]) => Edge[]} */
export const reversed = (edges) => edges.map(({ from, to }) => ({ from: to, to: from }));

/**
 * Places each group of connected nodes below the previous one.
 * @template {Edge} E
 * @param {string[]} ids
 * @param {E[]} edges
 * @returns {{ nodes: Map<string, Point>, paths: Map<E, Point[]>, width: number, height: number }} The top left corner
 *   of each node, and the points that each edge passes from its source to its target.
 */
export function layOut(ids, edges) {
  const undirected = [...edges, ...reversed(edges)];
  const result = { nodes: new Map(), paths: new Map(), width: 0, height: 0 };
  for (const first of ids) {
    if (result.nodes.has(first)) continue;
    const group = reachable([first], undirected);
    const inside = edges.filter((edge) => group.has(edge.from));
    const columns = assignColumns(
      ids.filter((id) => group.has(id)),
      inside,
    );
    const slots = new Map([...columns].map(([id, column]) => [id, newSlot(column, NODE_HEIGHT)]));
    const chains = new Map(inside.map((edge) => [edge, connect(slots.get(edge.from), slots.get(edge.to))]));
    const all = [...new Set([...slots.values(), ...[...chains.values()].flat()])];
    arrange(all);

    const top = result.height + (result.height > 0 ? GROUP_GAP : 0);
    const shift = top - Math.min(...all.map((slot) => slot.y - slot.height / 2));
    for (const slot of all) {
      slot.y += shift;
      result.width = Math.max(result.width, left(slot) + NODE_WIDTH);
      result.height = Math.max(result.height, slot.y + slot.height / 2);
    }
    for (const [id, slot] of slots) result.nodes.set(id, { x: left(slot), y: slot.y - NODE_HEIGHT / 2 });
    for (const [edge, chain] of chains) result.paths.set(edge, trace(chain));
  }
  return result;
}

/** @type {(column: number, height: number) => Slot} */
const newSlot = (column, height) => ({ column, y: 0, height, before: [], after: [] });

/** @type {(slot: Slot) => number} */
const left = (slot) => slot.column * (NODE_WIDTH + COLUMN_GAP);

/**
 * Puts each node to the right of its sources. An edge that closes a cycle points to the left.
 * @param {string[]} ids
 * @param {Edge[]} edges
 */
function assignColumns(ids, edges) {
  const outgoing = Map.groupBy(edges, (edge) => edge.from);
  const targets = new Set(edges.map((edge) => edge.to));
  const seen = new Set();
  /** @type {string[]} */
  const order = [];
  /** @param {string} id */
  const visit = (id) => {
    if (seen.has(id)) return;
    seen.add(id);
    outgoing.get(id)?.forEach((edge) => visit(edge.to));
    order.unshift(id);
  };
  [...ids.filter((id) => !targets.has(id)), ...ids].forEach(visit);

  const columns = new Map(ids.map((id) => [id, 0]));
  /** @type {(id: string) => number} */
  const column = (id) => columns.get(id) ?? 0;
  const placed = new Set();
  for (const id of order) {
    placed.add(id);
    for (const { to } of outgoing.get(id) ?? []) {
      if (!placed.has(to)) columns.set(to, Math.max(column(to), column(id) + 1));
    }
  }
  // A node without a source sits next to its nearest target.
  for (const [id, own] of outgoing) {
    if (!targets.has(id)) columns.set(id, Math.min(...own.map(({ to }) => column(to))) - 1);
  }
  return columns;
}

/**
 * Links two nodes through a slot in each column between them.
 * @param {Slot | undefined} from
 * @param {Slot | undefined} to
 */
function connect(from, to) {
  if (!from || !to) return [];
  const step = Math.sign(to.column - from.column);
  const chain = [from];
  for (let column = from.column + step; column !== to.column; column += step) chain.push(newSlot(column, 0));
  chain.push(to);
  (step > 0 ? chain : chain.toReversed()).reduce((first, second) => {
    first.after.push(second);
    second.before.push(first);
    return second;
  });
  return chain;
}

/**
 * Moves each slot towards the average height of its neighbours, which removes most crossings.
 * @param {Slot[]} slots
 */
function arrange(slots) {
  const columns = [...Map.groupBy(slots, (slot) => slot.column)].sort(([a], [b]) => a - b).map(([, column]) => column);
  for (let sweep = 0; sweep < SWEEPS; sweep++) {
    for (const column of columns) stack(column, "before");
    for (const column of columns.toReversed()) stack(column, "after");
  }
  for (const column of columns) stack(column, "before");
}

/**
 * Places a column's slots as near to their neighbours as they fit: overlapping slots merge into a centred block.
 * @param {Slot[]} column
 * @param {"before" | "after"} side
 */
function stack(column, side) {
  for (const slot of column) {
    if (slot[side].length > 0) slot.y = slot[side].reduce((sum, other) => sum + other.y, 0) / slot[side].length;
  }
  /** @type {{ slots: Slot[], top: number, height: number }[]} */
  const blocks = [];
  for (const slot of column.sort((a, b) => a.y - b.y)) {
    let block = { slots: [slot], top: slot.y - slot.height / 2, height: slot.height + ROW_GAP };
    for (let last = blocks.at(-1); last && last.top + last.height > block.top; last = blocks.at(-1)) {
      const slots = [...last.slots, ...block.slots];
      const top = (last.top * last.slots.length + (block.top - last.height) * block.slots.length) / slots.length;
      block = { slots, top, height: last.height + block.height };
      blocks.pop();
    }
    blocks.push(block);
  }
  for (const block of blocks) {
    for (const slot of block.slots) {
      slot.y = block.top + slot.height / 2;
      block.top += slot.height + ROW_GAP;
    }
  }
}

/**
 * The points where an edge leaves and enters each column. An edge to the left attaches below the middle of its nodes.
 * @param {Slot[]} chain
 */
function trace(chain) {
  const isBackward = (chain[0]?.column ?? 0) > (chain[1]?.column ?? 0);
  const points = chain.flatMap((slot) => {
    const y = slot.y + (isBackward ? slot.height / 4 : 0);
    return (isBackward ? [NODE_WIDTH, 0] : [0, NODE_WIDTH]).map((offset) => ({ x: left(slot) + offset, y }));
  });
  return points.slice(1, -1);
}
