// Finds, creates and updates elements.
"use strict";
const $ = id => document.getElementById(id);

// User-supplied strings are always inserted as text, never as HTML.
const setText = (node, text) => { if (node.textContent !== text) node.textContent = text; };
const setNotice = (node, text) => { setText(node, text || ""); node.hidden = !text; };
const make = (tag, name = "", text = "") => {
  const node = document.createElement(tag);
  node.className = name;
  node.textContent = text;
  return node;
};
const draw = (tag, attributes, text = "") => {
  const node = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [key, value] of Object.entries(attributes)) node.setAttribute(key, value);
  node.textContent = text;
  return node;
};
