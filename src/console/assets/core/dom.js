// A small virtual DOM. Views describe elements with `h`, and `render` applies only what changed since the last call,
// so focus, selection, scroll position, open disclosures and form input survive live updates.
// Strings always become text nodes, never markup.

/**
 * Attributes, except for `key` (identity among siblings), `on...` (listeners), `style` (an object), `value` and
 * `checked`.
 * @typedef {Record<string, unknown>} Props
 * @typedef {{ tag: string, props: Props, children: Child[] }} View
 * @typedef {View | string | number | false | null | undefined | Children} Child
 * @typedef {Child[]} Children
 * @typedef {{ node: Element | Text, view: View | string }} Mounted
 */

const SVG = "http://www.w3.org/2000/svg";
const INVISIBLE = /(?![\t\n]|\r\n)[\p{Cc}\p{Bidi_Control}\u200b\u2028\u2029\ufeff]/gu;

/** @type {WeakMap<Element, Map<string, Mounted>>} */
const mounted = new WeakMap();

/**
 * Describes an element.
 * @param {string} selector A tag with optional classes, such as `span.badge.good`.
 * @param {Props | null} [props]
 * @param {Children} children
 * @returns {View}
 */
export function h(selector, props, ...children) {
  const [tag = "div", ...classes] = selector.split(".");
  return { tag, props: { ...props, class: [...classes, props?.class].filter(Boolean).join(" ") || null }, children };
}

/**
 * Escapes control characters and bidirectional overrides, which could hide or reorder text.
 * @param {string} text
 */
export function visible(text) {
  return text.replace(INVISIBLE, (found) => `\\u{${found.charCodeAt(0).toString(16)}}`);
}

/**
 * Makes the children of `parent` match `content`.
 * @param {Element} parent
 * @param {Child} content
 */
export function render(parent, content) {
  const before = mounted.get(parent);
  /** @type {Map<string, Mounted>} */
  const after = new Map();
  for (const [key, view] of flatten(content, "", new Map())) after.set(key, update(parent, before?.get(key), view));
  for (const [key, { node }] of before ?? []) if (after.get(key)?.node !== node) node.remove();
  mounted.set(parent, after);

  let next = parent.firstChild;
  for (const { node } of after.values()) {
    // Moving an element would take its focus away, so its siblings move around it instead.
    if (node === next || node.contains(document.activeElement)) next = node.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/**
 * Identifies each child by its key or position, so that an absent child does not displace the later ones.
 * @param {Child} child
 * @param {string} position
 * @param {Map<string, View | string>} found
 */
function flatten(child, position, found) {
  if (Array.isArray(child)) child.forEach((item, index) => flatten(item, `${position}.${index}`, found));
  else if (child && typeof child === "object") {
    const key = `${child.tag} ${child.props.key ?? position}`;
    found.set(found.has(key) ? position : key, child);
  } else if (child || child === 0) found.set(position, visible(String(child)));
  return found;
}

/**
 * @param {Element} parent
 * @param {Mounted | undefined} old
 * @param {View | string} view
 * @returns {Mounted}
 */
function update(parent, old, view) {
  if (typeof view === "string") {
    const node = old?.node instanceof Text ? old.node : new Text();
    if (node.data !== view) node.data = view;
    return { node, view };
  }
  const previous = typeof old?.view === "object" && old.view.tag === view.tag ? old.view.props : undefined;
  const namespace = view.tag === "svg" ? SVG : parent.namespaceURI;
  const node = previous && old?.node instanceof Element ? old.node : document.createElementNS(namespace, view.tag);
  render(node, view.children);
  for (const name of Object.keys({ ...previous, ...view.props })) {
    if (name !== "key" && previous?.[name] !== view.props[name]) setProp(node, name, view.props[name]);
  }
  return { node, view };
}

/**
 * @param {Element} element
 * @param {string} name
 * @param {unknown} value
 */
function setProp(element, name, value) {
  if (name.startsWith("on") || name === "value" || name === "checked") {
    if (Reflect.get(element, name) !== value) Reflect.set(element, name, value ?? null);
  } else if (name === "style") Object.assign(/** @type {HTMLElement} */ (element).style, value);
  else if (value == null || value === false) element.removeAttribute(name);
  else element.setAttribute(name, value === true ? "" : name === "title" ? visible(String(value)) : String(value));
}

let draw = () => {};
let isScheduled = false;

/**
 * Sets the function that renders the application.
 * @param {() => void} callback
 */
export function onRedraw(callback) {
  draw = callback;
}

/** Renders the application again, once the current task has made all its changes. */
export function redraw() {
  if (isScheduled) return;
  isScheduled = true;
  queueMicrotask(() => {
    isScheduled = false;
    draw();
  });
}
