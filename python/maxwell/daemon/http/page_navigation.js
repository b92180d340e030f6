// Keeps the selected job, the filters and the page numbers in the URL's query.
"use strict";
const parameter = name => new URLSearchParams(location.search).get(name) ?? "";

function urlWith(changes) {
  const query = new URLSearchParams(location.search);
  query.delete("token");
  for (const [name, value] of Object.entries(changes)) value ? query.set(name, value) : query.delete(name);
  return `/?${query}`.replace(/\?$/, "");
}

// Only selecting a job adds a history entry, so that Back returns to the list as it was left.
function navigate(changes) {
  history["job" in changes ? "pushState" : "replaceState"](null, "", urlWith(changes));
  applyUrl();
}

const selection = (job, pid = "") => ({ job, pid, "jobs-status": "", "jobs-page": "", "groups-page": "" });

function jobLink(text, job, pid = "") {
  const link = make("a", "link", text);
  link.href = `/?${new URLSearchParams(pid ? { job, pid } : { job })}`;
  link.addEventListener("click", event => {
    if (event.ctrlKey || event.metaKey || event.shiftKey) return;
    event.preventDefault();
    navigate(selection(job, pid));
  });
  return link;
}

// The paging controls below a table.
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
