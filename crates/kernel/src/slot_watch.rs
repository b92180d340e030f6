//! Finds the idle processes that the engine must settle, without reading each slot from Python.

use crate::shared_counters::{Record, Slots};

/// The counters that stay constant while a process only pays rent or receives credits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs)]
pub struct Activity {
    pub pid: u64,
    pub state: u64,
    pub energy_uj: u64,
    pub tax: u64,
    pub sent: u64,
    pub staked: u64,
}

impl From<Record> for Activity {
    fn from(Record { pid, state, energy_uj, purse, .. }: Record) -> Self {
        Self { pid, state, energy_uj, tax: purse.tax, sent: purse.sent, staked: purse.staked }
    }
}

/// What a slot held when the engine last settled it.
#[derive(Clone, Copy, Debug)]
struct Mark {
    activity: Activity,
    rent_max: u64,
}

/// The slots of idle processes.
#[derive(Debug, Default)]
pub struct SlotWatch {
    marks: Vec<Option<Mark>>,
}

impl SlotWatch {
    /// Watches `slot` until it differs from `activity` or its total rent exceeds `rent_max`.
    pub fn add(&mut self, slot: usize, activity: Activity, rent_max: u64) {
        if self.marks.len() <= slot {
            self.marks.resize(slot + 1, None);
        }
        self.marks[slot] = Some(Mark { activity, rent_max });
    }

    /// Returns the watched slots that have changed, and stops watching them.
    pub fn take_changed(&mut self, slots: &Slots) -> Vec<usize> {
        let mut changed = Vec::new();
        for (slot, entry) in self.marks.iter_mut().enumerate() {
            let Some(mark) = entry else { continue };
            let is_same = slots.read(slot).is_some_and(|record| {
                mark.activity == record.into() && record.purse.rent <= mark.rent_max
            });
            if !is_same {
                *entry = None;
                changed.push(slot);
            }
        }
        changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_activity_and_excess_rent_once() {
        let directory = tempfile::tempdir().unwrap();
        let slots = Slots::create(&directory.path().join("slots"), 4).unwrap();
        let seen = Record { pid: 7, ..Record::default() };
        let mut watch = SlotWatch::default();
        let mut records = [seen; 3];
        records[0].purse.rent = 10;
        records[0].purse.funded = 99;
        records[1].purse.rent = 11;
        records[2].energy_uj = 1;
        for (slot, record) in records.iter().enumerate() {
            watch.add(slot, seen.into(), 10);
            slots.publish(slot, record);
        }
        assert_eq!(watch.take_changed(&slots), [1, 2]);
        assert!(watch.take_changed(&slots).is_empty());
    }
}
