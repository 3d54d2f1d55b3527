/** Builds elements. Text is always inserted as text: nothing here parses markup. */

const SVG = "http://www.w3.org/2000/svg";

/**
 * Return a new element.
 * @param {string} name its tag
 * @param {...any} parts children (nodes, texts, arrays, or nothing) and objects with attributes; `onclick` and other
 *   attributes that begin with `on` are event listeners
 */
export function element(name, ...parts) {
  return fill(document.createElement(name), parts);
}

/** Return a new SVG element. Arguments as for `element`. */
export function svg(name, ...parts) {
  return fill(document.createElementNS(SVG, name), parts);
}

/** Replace the children of `node`. */
export function replace(node, ...children) {
  node.replaceChildren();
  return fill(node, children);
}

/** Set the text of `node`. An unchanged text causes no new frame. */
export function setText(node, text) {
  if (node.textContent !== text) node.textContent = text;
}

function fill(node, parts) {
  for (const part of parts.flat(Infinity)) {
    if (part === null || part === undefined || part === false) continue;
    if (part instanceof Node) node.append(part);
    else if (typeof part === "object") setAttributes(node, part);
    else node.append(String(part));
  }
  return node;
}

function setAttributes(node, attributes) {
  for (const [name, value] of Object.entries(attributes)) {
    if (name.startsWith("on")) node.addEventListener(name.slice(2), value);
    else if (value === true) node.setAttribute(name, "");
    else if (value !== false && value !== null && value !== undefined) node.setAttribute(name, value);
  }
}
