"""A batch's report as one self-contained HTML page; see `document.report_page`."""
