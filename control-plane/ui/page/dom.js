// Views describe the page with h(), and render() patches the DOM to match. Elements are kept across updates, so focus,
// selection and scroll positions survive them. This is the only module that creates nodes; a string becomes a text node.

/**
 * @typedef {string | number | boolean | undefined} Value
 * @typedef {Record<string, Value | Record<string, string> | ((event: any) => void)>} Props
 *   Attributes, and: `key` identifies a child among its siblings, `style` holds CSS properties, `onNAME` is a listener.
 * @typedef {{ tag: string, props: Props, children: (View | string)[] }} View
 * @typedef {View | string | number | false | undefined} Child
 * @typedef {Child | Child[] | (Child | Child[])[]} Children
 */

const SVG_TAGS = new Set(["svg", "path"]);
/** What the user changes is a property; the attribute is only its default. */
const PROPERTIES = new Set(["value", "checked"]);
/** Control characters other than tab and newline, and those that reorder text. */
const INVISIBLE = /[^\P{Cc}\t\n]|\p{Bidi_Control}/gu;

/** @type {WeakMap<Node, View>} */
const rendered = new WeakMap();

/**
 * @param {string} selector A tag and its classes, such as `div.card`.
 * @param {Props} [props]
 * @param {...Children} children
 * @returns {View}
 */
export function h(selector, props = {}, ...children) {
  const [tag = "div", ...classes] = selector.split(".");
  if (typeof props.class === "string") classes.push(props.class);
  return { tag, props: classes.length ? { ...props, class: classes.join(" ") } : props, children: flatten(children) };
}

/** @param {Children[]} children */
function flatten(children) {
  return children
    .flat(2)
    .filter((child) => child !== undefined && child !== false && child !== "")
    .map((child) => (typeof child === "object" ? child : String(child).replace(INVISIBLE, escapeCharacter)));
}

/** @param {string} character */
function escapeCharacter(character) {
  return `\\u{${character.charCodeAt(0).toString(16)}}`;
}

/**
 * @param {Element} root
 * @param {...Children} children
 */
export function render(root, ...children) {
  const focused = document.activeElement;
  patchChildren(root, flatten(children));
  // Moving an element blurs it.
  if (focused instanceof HTMLElement && focused.isConnected && focused !== document.activeElement) {
    focused.focus({ preventScroll: true });
  }
}

/** Children with the same identity are matched in order. @param {View | string | undefined} view */
function identity(view) {
  return typeof view === "object" ? `${view.tag} ${String(view.props.key ?? view.props.id ?? "")}` : "";
}

/**
 * @param {Element} parent
 * @param {(View | string)[]} views
 */
function patchChildren(parent, views) {
  /** @type {Map<string, ChildNode[]>} */
  const spare = new Map();
  for (let node = parent.lastChild; node; node = node.previousSibling) {
    const id = identity(rendered.get(node));
    const same = spare.get(id);
    if (same) same.push(node);
    else spare.set(id, [node]);
  }
  const nodes = views.map((view) => patch(spare.get(identity(view))?.pop() ?? create(view), view));
  for (const unused of spare.values()) for (const node of unused) node.remove();
  let next = parent.firstChild;
  for (const node of nodes) {
    if (node === next) next = next.nextSibling;
    else parent.insertBefore(node, next);
  }
}

/** @param {View | string} view */
function create(view) {
  if (typeof view === "string") return document.createTextNode(view);
  if (SVG_TAGS.has(view.tag)) return document.createElementNS("http://www.w3.org/2000/svg", view.tag);
  return document.createElement(view.tag);
}

/**
 * @param {ChildNode} node
 * @param {View | string} view
 */
function patch(node, view) {
  const before = rendered.get(node);
  if (typeof view === "string") {
    if (node.nodeValue !== view) node.nodeValue = view;
  } else if (view !== before && (node instanceof HTMLElement || node instanceof SVGElement)) {
    // Options must exist before their select gets its value.
    patchChildren(node, view.children);
    for (const name of Object.keys({ ...before?.props, ...view.props })) {
      const value = view.props[name];
      if (name !== "key" && value !== before?.props[name]) setProp(node, name, value);
    }
    rendered.set(node, view);
  }
  return node;
}

/**
 * @param {HTMLElement | SVGElement} element
 * @param {string} name
 * @param {Props[string]} value
 */
function setProp(element, name, value) {
  if (typeof value === "object") {
    // The Content-Security-Policy forbids the attribute, but not this.
    for (const [property, text] of Object.entries(value)) element.style.setProperty(property, text);
  } else if (name.startsWith("on") || PROPERTIES.has(name)) {
    if (Reflect.get(element, name) !== value) Reflect.set(element, name, value);
  } else if (value === undefined || value === false) {
    element.removeAttribute(name);
  } else {
    element.setAttribute(name, String(value));
  }
}
