"""A table of floors in memory."""


class MemoryTable(dict):
    writes = 0

    def __setitem__(self, key, row):
        self.writes += 1
        super().__setitem__(key, row)

    def load(self):
        return dict(self)
