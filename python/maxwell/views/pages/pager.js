// The paging controls below a table. The page provides `parameter` and `navigate`, which keep its state in the URL.
"use strict";

class Pager {
  constructor(id, size) {
    Object.assign(this, { key: `${id}-page`, size, page: 1, range: make("span", "quiet") });
    this.element = make("nav", "pager");
    this.element.setAttribute("aria-labelledby", $(id).getAttribute("aria-labelledby"));
    this.number = Object.assign(make("input"), { type: "number", min: 1, ariaLabel: "Page" });
    this.number.addEventListener("change", () => this.open(this.number.valueAsNumber));
    [this.previous, this.next] = [["Previous", -1], ["Next", 1]].map(([label, step]) => {
      const button = make("button", "", label);
      button.addEventListener("click", () => this.open(this.page + step));
      return button;
    });
    this.element.append(this.range, this.previous, this.number, this.next);
    $(id).after(this.element);
  }

  open(page) {
    navigate({ [this.key]: page > 1 ? page : "" });
  }

  // Updates the controls, and returns the items on the current page.
  slice(items) {
    const last = Math.max(1, Math.ceil(items.length / this.size));
    this.page = Math.min(last, Math.max(1, parseInt(parameter(this.key)) || 1));
    const start = (this.page - 1) * this.size, shown = items.slice(start, start + this.size);
    setText(this.range, `${integer(start + 1)}–${integer(start + shown.length)} of ${integer(items.length)}`);
    if (document.activeElement !== this.number) this.number.value = this.page;
    this.number.max = last;
    this.previous.disabled = this.page === 1;
    this.next.disabled = this.page === last;
    this.element.hidden = last === 1;
    return shown;
  }
}
