// Updates the document to match newly drawn elements, and touches only what differs. So a refresh keeps the focus, typed text, selected
// text, open menus and scroll positions.
//
// An old element is reused for a new sibling with the same tag, class and `data-key`. The new element is then discarded, so an event
// handler must use `event.currentTarget` instead of the element for which it was created.

const HANDLERS = ["onclick", "onsubmit", "onchange", "onkeydown", "onpointermove", "onpointerleave"];

/** @param {Node} node */
const identity = (node) => (node instanceof Element ? [node.nodeName, node.getAttribute("class"), node.getAttribute("data-key")].join("\n") : "");

/** @param {Element} parent @param {Node[]} drawn */
export function patchChildren(parent, drawn) {
  /** @type {Map<string, ChildNode[]>} The last node comes first. */
  const unused = new Map();
  for (let node = parent.lastChild; node; node = node.previousSibling) {
    const key = identity(node);
    if (!unused.has(key)) unused.set(key, []);
    unused.get(key).push(node);
  }
  const wanted = drawn.map((node) => {
    const old = unused.get(identity(node))?.pop();
    if (old) patch(old, node);
    return old || node;
  });
  for (const node of [...unused.values()].flat()) node.remove();
  // A node that is moved loses the focus, so its siblings are moved around it instead.
  const focused = wanted.find((node) => node.contains(document.activeElement));
  let next = parent.firstChild;
  for (const node of wanted) {
    if (node === next || node === focused) {
      const passed = [];
      for (; next !== node; next = next.nextSibling) passed.push(next);
      next = node.nextSibling;
      for (const sibling of passed) sibling.remove();
    } else parent.insertBefore(node, next);
  }
}

/** @param {any} old @param {any} drawn Nodes of the same identity. */
export function patch(old, drawn) {
  if (!(old instanceof HTMLElement || old instanceof SVGElement)) {
    if (old.data !== drawn.data) old.data = drawn.data;
    return;
  }
  for (const name of old.getAttributeNames()) {
    if (!drawn.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of drawn.attributes) {
    if (old.getAttribute(name) === value) continue;
    // The page's security policy forbids setting the attribute `style`.
    if (name === "style") old.style.cssText = value;
    else old.setAttribute(name, value);
  }
  for (const name of HANDLERS) old[name] = drawn[name];
  if (old instanceof HTMLCanvasElement) {
    const context = old.getContext("2d");
    context.clearRect(0, 0, old.width, old.height);
    context.drawImage(drawn, 0, 0);
  }
  patchChildren(old, [...drawn.childNodes]);
}
