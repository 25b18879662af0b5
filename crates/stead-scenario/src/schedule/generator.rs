//! Makes the random choices of a schedule from its seed.

use std::ops::RangeInclusive;

pub(crate) struct Generator(pub u64);

impl Generator {
    pub fn next(&mut self) -> u64 {
        stead_core::split_mix_64(&mut self.0)
    }

    pub fn within(&mut self, range: RangeInclusive<u64>) -> u64 {
        range.start() + self.next() % (range.end() - range.start() + 1)
    }

    /// `length` must not be 0.
    pub fn index(&mut self, length: usize) -> usize {
        self.within(0..=length as u64 - 1) as usize
    }

    pub fn one_in(&mut self, count: u64) -> bool {
        self.next().is_multiple_of(count)
    }

    /// `items` must not be empty.
    pub fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items[self.index(items.len())].clone()
    }

    /// Chooses by the items' names instead of their positions, so that one item more or less seldom changes the choice.
    pub fn pick_by_name<T>(
        &mut self,
        items: impl IntoIterator<Item = T>,
        name: impl Fn(&T) -> String,
    ) -> Option<T> {
        let salt = self.next();
        items.into_iter().min_by_key(|item| {
            name(item).bytes().fold(salt, |hash, byte| Self(hash ^ u64::from(byte)).next())
        })
    }
}
