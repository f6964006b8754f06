//! Completion indexes of Jobs, in the form that the API writes them: `1,3-5,7`.

use std::fmt;

/// A set of completion indexes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Indexes {
    /// First and last index of each range. Ranges are ascending and not adjacent.
    ranges: Vec<(i32, i32)>,
}

impl Indexes {
    /// Parses a text such as `1,3-5,7`. All indexes must be less than `completions`.
    ///
    /// # Errors
    /// Upstream's message if an index is malformed, too large or out of order.
    pub fn parse(text: &str, completions: i32) -> Result<Self, String> {
        let mut ranges: Vec<(i32, i32)> = Vec::new();
        for part in text.split(',').filter(|_| !text.is_empty()) {
            let (first, last) = parse_range(part)?;
            if let Some(index) = [first, last]
                .into_iter()
                .find(|index| *index >= completions)
            {
                return Err(format!("too large index: {index:?}"));
            }
            match ranges.last_mut() {
                Some((_, previous)) if first <= *previous => {
                    return Err(format!(
                        "non-increasing order, previous: {previous}, current: {first}"
                    ));
                }
                Some((_, previous)) if first == *previous + 1 => *previous = last,
                _ => ranges.push((first, last)),
            }
        }
        Ok(Self { ranges })
    }

    /// The number of indexes.
    pub fn len(&self) -> i32 {
        let total: i64 = self
            .ranges
            .iter()
            .map(|(first, last)| i64::from(*last) - i64::from(*first) + 1)
            .sum();
        i32::try_from(total).unwrap_or(i32::MAX)
    }

    /// Whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Whether the set contains this index.
    pub fn contains(&self, index: i32) -> bool {
        self.ranges
            .get(self.position(index))
            .is_some_and(|(first, _)| *first <= index)
    }

    /// Adds an index.
    pub fn insert(&mut self, index: i32) {
        if self.contains(index) {
            return;
        }
        let after = self.position(index);
        let next = self
            .ranges
            .get(after)
            .filter(|(first, _)| first.checked_sub(1) == Some(index));
        let before = after
            .checked_sub(1)
            .and_then(|before| self.ranges.get(before));
        let before = before.filter(|(_, last)| last.checked_add(1) == Some(index));
        let joined = (
            before.map_or(index, |(first, _)| *first),
            next.map_or(index, |(_, last)| *last),
        );
        let replaced = after - usize::from(before.is_some())..after + usize::from(next.is_some());
        self.ranges.splice(replaced, [joined]);
    }

    /// Removes all indexes that are not less than `completions`.
    pub fn truncate(&mut self, completions: i32) {
        self.ranges.retain(|(first, _)| *first < completions);
        if let Some((_, last)) = self.ranges.last_mut() {
            *last = (*last).min(completions - 1);
        }
    }

    /// The number of indexes in both sets.
    pub fn common(&self, other: &Self) -> i32 {
        let mut total = 0;
        let mut own = self.ranges.iter().peekable();
        let mut others = other.ranges.iter().peekable();
        while let (Some((first, last)), Some((other_first, other_last))) =
            (own.peek(), others.peek())
        {
            total += (*last.min(other_last) - *first.max(other_first) + 1).max(0);
            if last <= other_last {
                own.next()
            } else {
                others.next()
            };
        }
        total
    }

    /// The indexes less than `completions` that are not in the set.
    pub fn missing(&self, completions: i32) -> impl Iterator<Item = i32> {
        let starts =
            std::iter::once(0).chain(self.ranges.iter().map(|(_, last)| last.saturating_add(1)));
        let ends = self
            .ranges
            .iter()
            .map(|(first, _)| *first)
            .chain([completions]);
        starts
            .zip(ends)
            .flat_map(move |(start, end)| start..end.min(completions))
    }

    /// The position of the first range that ends at or after this index.
    fn position(&self, index: i32) -> usize {
        self.ranges.partition_point(|(_, last)| *last < index)
    }
}

impl fmt::Display for Indexes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, (first, last)) in self.ranges.iter().enumerate() {
            let comma = if i == 0 { "" } else { "," };
            write!(f, "{comma}{first}")?;
            match last - first {
                0 => {}
                1 => write!(f, ",{last}")?,
                _ => write!(f, "-{last}")?,
            }
        }
        Ok(())
    }
}

fn parse_range(part: &str) -> Result<(i32, i32), String> {
    let number = |text: &str| {
        text.parse::<i32>()
            .map_err(|_| format!("cannot convert string to integer for index: {text:?}"))
    };
    let limits: Vec<&str> = part.split('-').collect();
    match limits.as_slice() {
        [one] => number(one).map(|index| (index, index)),
        [first, last] => {
            let first = number(first)?;
            let last = number(last)?;
            if first >= last {
                return Err(format!(
                    "non-increasing order, previous: {first}, current: {last}"
                ));
            }
            Ok((first, last))
        }
        _ => Err(format!(
            "the fragment {part:?} violates the requirement that an index interval can have at most two parts \
             separated by '-'"
        )),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn errors_match_upstream() {
        for (text, why) in [
            ("x", "cannot convert string to integer for index: \"x\""),
            ("5", "too large index: 5"),
            ("3-2", "non-increasing order, previous: 3, current: 2"),
            ("0-2,1", "non-increasing order, previous: 2, current: 1"),
            (
                "1-2-3",
                "the fragment \"1-2-3\" violates the requirement that an index interval can have at most two parts \
                 separated by '-'",
            ),
        ] {
            assert_eq!(Indexes::parse(text, 5), Err(why.to_owned()));
        }
    }

    #[test]
    fn two_neighbours_are_listed_and_more_are_a_range() {
        let indexes = Indexes::parse("0,1,3,4,5,7", 8).unwrap();
        assert_eq!(indexes.to_string(), "0,1,3-5,7");
        assert_eq!(indexes.len(), 6);
    }

    proptest! {
        #[test]
        fn it_is_a_set(
            numbers in proptest::collection::vec(0..40, 0..40),
            others in proptest::collection::btree_set(0..40, 0..40),
            completions in 1..40,
        ) {
            let build = |numbers: &mut dyn Iterator<Item = i32>| {
                let mut indexes = Indexes::default();
                numbers.for_each(|number| indexes.insert(number));
                indexes
            };
            let mut indexes = build(&mut numbers.iter().copied());
            let mut model: BTreeSet<i32> = numbers.into_iter().collect();
            let same = |indexes: &Indexes, model: &BTreeSet<i32>| {
                (0..40).all(|index| indexes.contains(index) == model.contains(&index))
                    && usize::try_from(indexes.len()) == Ok(model.len())
            };
            prop_assert!(same(&indexes, &model));
            prop_assert_eq!(&Indexes::parse(&indexes.to_string(), 40).unwrap(), &indexes);
            let common = model.intersection(&others).count();
            prop_assert_eq!(usize::try_from(indexes.common(&build(&mut others.into_iter()))), Ok(common));
            let missing: Vec<_> = (0..completions).filter(|index| !model.contains(index)).collect();
            prop_assert_eq!(indexes.missing(completions).collect::<Vec<_>>(), missing);
            indexes.truncate(completions);
            model.retain(|index| *index < completions);
            prop_assert!(same(&indexes, &model));
        }
    }
}
