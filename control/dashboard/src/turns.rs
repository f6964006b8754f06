//! The order of a list that is cut off, and that several namespaces fill.

use std::collections::HashMap;

/// Puts the first item of each namespace first, then the second of each, and so on. So one
/// namespace cannot push the others off a page.
pub(crate) fn in_turns<T>(items: Vec<T>, namespace: impl Fn(&T) -> &str) -> Vec<T> {
    let mut counts = HashMap::<&str, usize>::new();
    let mut turns = Vec::with_capacity(items.len());
    for item in &items {
        let count = counts.entry(namespace(item)).or_default();
        turns.push(*count);
        *count += 1;
    }

    let mut items = Vec::from_iter(turns.into_iter().zip(items));
    items.sort_by_key(|(turn, _)| *turn);
    items.into_iter().map(|(_, item)| item).collect()
}
