// Creates and updates elements. Strings always become text nodes, so that a key or a name is never parsed as markup.

/** @typedef {Record<string, string | number>} Attributes */
/** @typedef {Node | string} Content */

/** @param {string} selector */
const select = selector => /** @type {HTMLElement} */ (document.querySelector(selector));

/** @type {(namespace: string) => (tag: string, attributes: Attributes, ...children: Content[]) => Element} */
const elementFactory = namespace => (tag, attributes, ...children) => {
  const element = document.createElementNS(namespace, tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, String(value));
  element.append(...children);
  return element;
};
const html = elementFactory("http://www.w3.org/1999/xhtml");
const svg = elementFactory("http://www.w3.org/2000/svg");

/**
 * Sets an element's children. Unchanged nodes stay in place, so that the focus and selected text survive a refresh.
 * @param {Node} parent
 * @param {Content[]} children
 */
function update(parent, children) {
  children.forEach((child, index) => {
    const next = typeof child === "string" ? new Text(child) : child;
    const current = parent.childNodes[index];
    if (!current) parent.appendChild(next);
    else if (current.cloneNode().isEqualNode(next.cloneNode())) update(current, [...next.childNodes]);
    else current.replaceWith(next);
  });
  while (parent.childNodes.length > children.length) parent.lastChild?.remove();
}

/** The colors of the first members. There is no red, which marks failures. */
const PALETTE = ["#4c9be8", "#f2b632", "#2fb88a", "#b083f0", "#f08bb4", "#5fd0e0", "#a6c437", "#b98d63"];

/** @param {number} member */
const memberColor = member => PALETTE[member] ?? `hsl(${30 + (member * 114.59) % 300} 62% ${[58, 68, 52][member % 3]}%)`;

/**
 * Returns a member's name with its color.
 * @param {Ring} ring
 * @param {number} member
 */
function memberLabel(ring, member) {
  const { name, down } = ring.members[member];
  const swatch = html("span", { class: "swatch", style: `color: ${memberColor(member)}` });
  return html("span", {}, swatch, down ? html("s", { class: "bad", title: "unreachable" }, name) : name);
}

/**
 * Returns a point on a circle around the origin.
 * @param {number} turn The fraction of the circle, clockwise from the top.
 * @param {number} radius
 */
function point(turn, radius) {
  const angle = turn * 2 * Math.PI;
  return { x: (Math.sin(angle) * radius).toFixed(2), y: (-Math.cos(angle) * radius).toFixed(2) };
}

/**
 * Returns the path of a ring segment of less than half a turn.
 * @type {(from: number, to: number, inner: number, outer: number) => string}
 */
const segment = (from, to, inner, outer) => {
  const [a, b, c, d] = [point(from, outer), point(to, outer), point(to, inner), point(from, inner)];
  return `M${a.x} ${a.y}A${outer} ${outer} 0 0 1 ${b.x} ${b.y}L${c.x} ${c.y}A${inner} ${inner} 0 0 0 ${d.x} ${d.y}Z`;
};
