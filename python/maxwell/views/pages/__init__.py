"""The styles and scripts that the web UI and a batch's HTML report share."""
