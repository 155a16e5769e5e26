// Building and updating elements, and formatting numbers. All text is set as text, never as HTML.

const SVG_TAGS = new Set(["svg", "g", "rect", "path", "text", "title"]);
const byId = id => document.getElementById(id);

// Show the characters that change the direction of the text after them as escapes, as the command line does.
const printable = text => text.replace(/[\u202a-\u202e\u2066-\u2069]/g, control => `\\u${control.charCodeAt(0).toString(16)}`);

// h("td.number", {title: "…"}, child, …) builds an element. Children that are false, null or "" are left out.
function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".").filter(Boolean);
  const element = SVG_TAGS.has(tag) ? document.createElementNS("http://www.w3.org/2000/svg", tag) : document.createElement(tag);
  if (classes.length) element.setAttribute("class", classes.join(" "));
  if (children[0]?.constructor === Object) {
    for (const [name, value] of Object.entries(children.shift())) if (value !== false) element.setAttribute(name, value);
  }
  if (element.title) element.title = printable(element.title);
  element.append(...children.flat().filter(Boolean).map(child => typeof child === "string" ? printable(child) : child));
  return element;
}

// Make the children of `parent` look like `wanted`, reusing nodes (by data-key, or else by position). Replacing them
// every second would lose the focus, selected text, open <details>, and any click that is under way.
function patch(parent, wanted) {
  const keyed = new Map([...parent.children].filter(old => old.dataset.key).map(old => [old.dataset.key, old]));
  const keys = new Set(wanted.map(node => node.dataset?.key));
  for (const [key, old] of keyed) if (!keys.has(key)) old.remove();
  let next = parent.firstChild;
  for (const node of wanted) {
    const key = node.dataset?.key, old = key ? keyed.get(key) : !next?.dataset?.key && next;
    keyed.delete(key);
    const current = old && old.nodeName === node.nodeName ? patchNode(old, node) : node;
    if (current === next) next = next.nextSibling;
    else parent.insertBefore(current, next);
  }
  while (next) {
    const unwanted = next;
    next = next.nextSibling;
    unwanted.remove();
  }
}

function patchNode(old, node) {
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== node.data) old.data = node.data;
    return old;
  }
  for (const {name} of [...old.attributes]) if (name !== "open" && !node.hasAttribute(name)) old.removeAttribute(name);
  for (const {name, value} of node.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  patch(old, [...node.childNodes]);
  return old;
}

// Show `children` in the element with this id, or hide it if there are none.
function fill(id, children) {
  const wanted = (children || []).flat().filter(Boolean);
  byId(id).hidden = !wanted.length;
  patch(byId(id), wanted);
}

const FORMATS = [0, 1].map(digits => new Intl.NumberFormat("en", {maximumFractionDigits: digits}));
const number = (value, digits = 0) => value == null ? "–" : FORMATS[digits].format(value);
const rate = value => number(value, value < 10 ? 1 : 0);
const time = ms => ms == null ? "–" : ms < 1 ? `${number(ms * 1000)} µs` : ms < 1000 ? `${rate(ms)} ms` : `${number(ms / 1000, 1)} s`;
const duration = s => s < 120 ? `${number(s)} s` : s < 7200 ? `${number(s / 60)} min` : `${number(s / 3600, 1)} h`;
const size = bytes => bytes == null ? "–" : bytes < 2 ** 30 ? `${number(bytes / 2 ** 20)} MiB` : `${number(bytes / 2 ** 30, 1)} GiB`;
const plural = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
const sum = values => values.reduce((total, value) => total + (value ?? 0), 0);
const arrows = route => route.replaceAll("->", "→");
