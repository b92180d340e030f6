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
