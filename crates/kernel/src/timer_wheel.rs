//! A hierarchical timer wheel for guest sleeps, rent checks and deadlines.
//!
//! Six levels of 64 slots with ticks of 2^20 ns (about 1 ms), after Varghese and Lauck (1987).
//! Insertion is O(1), and each entry cascades at most five times. Timers are not cancelled
//! individually: the owner detects stale ones on expiry by their `generation` and purges them in
//! bulk.

const TICK_SHIFT: u32 = 20;
const SLOT_BITS: u32 = 6;
const SLOTS: usize = 1 << SLOT_BITS;
const LEVELS: u32 = 6;

/// An entry in the timer wheel.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timer {
    /// Expiry time on the cell's clock, in ns.
    pub at_ns: u64,
    /// The owner's index.
    pub owner: u32,
    /// Owner-defined timer type.
    pub kind: u8,
    /// The owner's generation when it was armed.
    pub generation: u32,
}

/// A hierarchical timer wheel.
#[derive(Debug)]
pub struct TimerWheel {
    now_tick: u64,
    levels: Vec<Vec<Vec<Timer>>>,
    /// The earliest expiry in each slot of each level, or `u64::MAX` if the slot is empty.
    earliest_ns: Vec<[u64; SLOTS]>,
    /// Timers whose tick has been reached, and that only wait for their exact time.
    due: Vec<Timer>,
    len: usize,
    /// The next expiry. It is exact, so that an idle cell does not wake up only to cascade timers.
    next_ns: u64,
}

impl TimerWheel {
    /// An empty wheel that starts at `now_ns`.
    #[must_use]
    pub fn new(now_ns: u64) -> Self {
        let levels = (0..LEVELS).map(|_| (0..SLOTS).map(|_| Vec::new()).collect()).collect();
        let earliest_ns = vec![[u64::MAX; SLOTS]; LEVELS as usize];
        let now_tick = now_ns >> TICK_SHIFT;
        Self { now_tick, levels, earliest_ns, due: Vec::new(), len: 0, next_ns: u64::MAX }
    }

    /// Arms `timer`; one in the past is due at the next call of [`TimerWheel::expire`].
    pub fn arm(&mut self, timer: Timer) {
        self.len += 1;
        self.next_ns = self.next_ns.min(timer.at_ns);
        self.place(timer);
    }

    fn place(&mut self, timer: Timer) {
        let tick = timer.at_ns >> TICK_SHIFT;
        if tick <= self.now_tick {
            self.due.push(timer);
            return;
        }
        // The highest group of bits in which the expiry differs from now selects the level.
        let distance = tick ^ self.now_tick;
        let level = ((63 - distance.leading_zeros()) / SLOT_BITS).min(LEVELS - 1);
        let slot = slot_of(tick >> (SLOT_BITS * level));
        self.levels[level as usize][slot].push(timer);
        let earliest_ns = &mut self.earliest_ns[level as usize][slot];
        *earliest_ns = timer.at_ns.min(*earliest_ns);
    }

    /// Returns the next expiry time, in ns.
    #[must_use]
    pub fn next_ns(&self) -> u64 {
        self.next_ns
    }

    /// Returns the number of armed timers, including stale ones.
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether no timer is armed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Drops the timers for which `keep` is false.
    pub fn retain(&mut self, keep: impl Fn(&Timer) -> bool) {
        for slot in self.levels.iter_mut().flatten().chain([&mut self.due]) {
            slot.retain(&keep);
            slot.shrink_to(2 * slot.len());
        }
        for (ns, slot) in self.earliest_ns.iter_mut().flatten().zip(self.levels.iter().flatten()) {
            *ns = earliest(slot);
        }
        self.len = self.levels.iter().flatten().chain([&self.due]).map(Vec::len).sum();
        self.next_ns = self.next_expiry_ns();
    }

    /// Moves every timer due at `now_ns` into `expired`, earliest first, ties by owner.
    pub fn expire(&mut self, now_ns: u64, expired: &mut Vec<Timer>) {
        if now_ns < self.next_ns {
            return;
        }
        let target = now_ns >> TICK_SHIFT;
        while self.now_tick < target {
            self.step(target);
        }
        let mut kept = Vec::new();
        for timer in self.due.drain(..) {
            if timer.at_ns <= now_ns { expired.push(timer) } else { kept.push(timer) }
        }
        self.due = kept;
        self.len -= expired.len();
        expired.sort_unstable();
        self.next_ns = self.next_expiry_ns();
    }

    /// Advances to the next occupied tick, or to `target` if earlier. The timers of each slot that
    /// starts there *cascade*: they are placed again, on a lower level or in `due`.
    fn step(&mut self, target: u64) {
        let next = self.next_boundary().min(target);
        self.now_tick = next;
        for level in (0..LEVELS).rev() {
            let shift = SLOT_BITS * level;
            if level > 0 && next & ((1 << shift) - 1) != 0 {
                continue;
            }
            let slot = slot_of(next >> shift);
            self.earliest_ns[level as usize][slot] = u64::MAX;
            for timer in std::mem::take(&mut self.levels[level as usize][slot]) {
                self.place(timer);
            }
        }
    }

    /// The first tick after now whose slot, at any level, holds a timer.
    fn next_boundary(&self) -> u64 {
        let mut best = u64::MAX;
        for (level, slots) in (0..LEVELS).zip(&self.levels) {
            let shift = SLOT_BITS * level;
            let current = self.now_tick >> shift;
            // A slot of this level shares all higher bits with now, except on the top level.
            let ahead =
                (1..=SLOTS as u64).find(|ahead| !slots[slot_of(current + ahead)].is_empty());
            if let Some(ahead) = ahead {
                best = best.min((current + ahead) << shift);
            }
        }
        best
    }

    fn next_expiry_ns(&self) -> u64 {
        self.earliest_ns.iter().flatten().fold(earliest(&self.due), |ns, &other| ns.min(other))
    }
}

fn earliest(timers: &[Timer]) -> u64 {
    timers.iter().map(|timer| timer.at_ns).min().unwrap_or(u64::MAX)
}

/// The slot of a tick on its level: its lowest six bits.
fn slot_of(tick: u64) -> usize {
    usize::try_from(tick & (SLOTS as u64 - 1)).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// The wheel behaves like a sorted list under random timers and clock steps.
        #[test]
        fn wheel_equals_list(
            timers in prop::collection::vec(0u64..1 << 44, 1..64),
            steps in prop::collection::vec(0u64..1 << 40, 1..64),
        ) {
            let mut wheel = TimerWheel::new(0);
            let mut list: Vec<Timer> = Vec::new();
            let mut now = 0;
            for (owner, (delay, step)) in timers.iter().zip(steps.iter().cycle()).enumerate() {
                let timer = Timer {
                    at_ns: now + delay, owner: u32::try_from(owner).unwrap(), kind: 0, generation: 0,
                };
                wheel.arm(timer);
                list.push(timer);
                now += step;
                let mut expired = Vec::new();
                wheel.expire(now, &mut expired);
                let mut expected: Vec<Timer> =
                    list.iter().copied().filter(|timer| timer.at_ns <= now).collect();
                expected.sort_unstable();
                list.retain(|timer| timer.at_ns > now);
                prop_assert_eq!(expired, expected);
                let is_kept = |timer: &Timer| !(timer.at_ns ^ step).is_multiple_of(8);
                wheel.retain(is_kept);
                list.retain(is_kept);
                prop_assert_eq!(wheel.len(), list.len());
                let next = list.iter().map(|timer| timer.at_ns).min().unwrap_or(u64::MAX);
                prop_assert_eq!(wheel.next_ns(), next);
            }
        }
    }
}
