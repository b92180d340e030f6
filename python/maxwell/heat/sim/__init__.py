"""Import paths of earlier releases; the simulator is in `maxwell.lab.heat.sim`."""
