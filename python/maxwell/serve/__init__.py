"""Import paths of earlier releases; the code is in `maxwell.api` and `maxwell.client`."""
