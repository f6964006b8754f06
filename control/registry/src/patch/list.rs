//! Merges lists.

use std::collections::{HashMap, HashSet};

use serde_json::{Map, Value};

use super::meta::{ListStrategy, PatchMeta, SchemaNode};
use super::{Directive, PatchError, directive, merge_map};

/// How many elements of one list in a strategic merge patch can have the same merge key. Each is
/// merged into the result of those before it. A patch with more is refused.
#[doc(alias = "limit")]
pub(super) const SAME_KEY_MAX: usize = 16;

/// Merges the patch's list into the object's, if it has one. `order` is the patch's
/// `$setElementOrder`.
pub(super) fn merge(
    name: &str,
    old: Option<Vec<Value>>,
    patch: &[Value],
    order: Option<&[Value]>,
    field: &PatchMeta<'_>,
) -> Result<Vec<Value>, PatchError> {
    let strategy = field.list_strategy;
    let node = field.node.item();
    if order.is_some_and(|order| !order.is_empty() && !is_in_order(patch, order, strategy)) {
        return Err(PatchError::OutOfOrder(name.to_owned()));
    }
    let (items, known) = match (old, strategy) {
        (Some(_), ListStrategy::Atomic) => return Ok(patch.to_vec()),
        (Some(old), ListStrategy::Set) => merge_set(old, patch),
        (Some(old), ListStrategy::ByKey(key)) => merge_keyed(name, old, patch, key, node)?,
        (None, _) if order.is_none() => return new_items(patch, node),
        (None, _) => (new_items(patch, node)?, 0),
    };
    Ok(reorder(items, order.unwrap_or(patch), known, strategy))
}

/// The elements of a list that the object lacks. They are kept as they are, even with duplicate
/// keys: a Node can have two addresses of one type.
fn new_items(patch: &[Value], node: SchemaNode<'_>) -> Result<Vec<Value>, PatchError> {
    let mut items = Vec::with_capacity(patch.len());
    for item in patch {
        match item {
            Value::Object(item) => match directive(item)? {
                Some(Directive::Replace | Directive::Delete) => {}
                Some(Directive::Merge) | None => {
                    items.push(Value::Object(merge_map(Map::new(), item, node)?));
                }
            },
            value => items.push(value.clone()),
        }
    }
    Ok(items)
}

/// The merged list, and the number of leading elements that the object already had.
fn merge_set(mut old: Vec<Value>, patch: &[Value]) -> (Vec<Value>, usize) {
    let known = old.len();
    let mut seen: HashSet<&Value> = old.iter().collect();
    let added: Vec<Value> = patch
        .iter()
        .filter(|value| seen.insert(value))
        .cloned()
        .collect();
    old.extend(added);
    (old, known)
}

/// Like [`merge_set`], for objects with a key.
fn merge_keyed(
    name: &str,
    mut old: Vec<Value>,
    patch: &[Value],
    key: &str,
    node: SchemaNode<'_>,
) -> Result<(Vec<Value>, usize), PatchError> {
    let mut plain: Vec<&Map<String, Value>> = Vec::with_capacity(patch.len());
    let mut replace = false;
    let mut deleted = HashSet::new();
    for item in patch {
        let item = item
            .as_object()
            .ok_or_else(|| PatchError::NotAnObject(format!("an element of {name}")))?;
        match directive(item)? {
            Some(Directive::Replace) => replace = true,
            Some(Directive::Delete) => {
                deleted.insert(key_of(item, name, key)?);
            }
            Some(Directive::Merge) | None => plain.push(item),
        }
    }
    if replace {
        return Ok((new_items(patch, node)?, 0));
    }
    old.retain(|item| item.get(key).is_none_or(|id| !deleted.contains(id)));
    let known = old.len();
    let mut places: HashMap<Value, usize> = positions(&old, ListStrategy::ByKey(key))
        .into_iter()
        .map(|(id, place)| (id.clone(), place))
        .collect();
    let mut merges: HashMap<&Value, usize> = HashMap::new();
    for item in plain {
        let id = key_of(item, name, key)?;
        let times = merges.entry(id).or_default();
        *times += 1;
        if *times > SAME_KEY_MAX {
            return Err(PatchError::Repeated(name.to_owned()));
        }
        let place = *places.entry(id.clone()).or_insert(old.len());
        match old.get_mut(place) {
            Some(other) => {
                let base = match other.take() {
                    Value::Object(base) => base,
                    _ => Map::new(),
                };
                *other = Value::Object(merge_map(base, item, node)?);
            }
            None => old.push(Value::Object(merge_map(Map::new(), item, node)?)),
        }
    }
    Ok((old, known))
}

fn key_of<'a>(
    item: &'a Map<String, Value>,
    list: &str,
    key: &str,
) -> Result<&'a Value, PatchError> {
    item.get(key).ok_or_else(|| PatchError::NoMergeKey {
        list: list.to_owned(),
        key: key.to_owned(),
    })
}

/// Removes values from a list.
pub(super) fn remove_primitives(list: Option<&mut Value>, remove: &[Value]) {
    if let Some(Value::Array(items)) = list {
        let remove: HashSet<&Value> = remove.iter().collect();
        items.retain(|item| !remove.contains(item));
    }
}

/// The identity of an element. `None` if it lacks its key.
fn identity<'a>(item: &'a Value, strategy: ListStrategy<'_>) -> Option<&'a Value> {
    match strategy {
        ListStrategy::ByKey(key) => item.get(key),
        ListStrategy::Set | ListStrategy::Atomic => Some(item),
    }
}

/// The first position of each identity.
fn positions<'a>(items: &'a [Value], strategy: ListStrategy<'_>) -> HashMap<&'a Value, usize> {
    items
        .iter()
        .enumerate()
        .rev()
        .filter_map(|(place, item)| Some((identity(item, strategy)?, place)))
        .collect()
}

/// Whether the patch's elements, except directives, are in this order.
fn is_in_order(patch: &[Value], order: &[Value], strategy: ListStrategy<'_>) -> bool {
    let mut order = order.iter();
    let mut items = patch
        .iter()
        .filter(|item| item.get(super::DIRECTIVE).is_none());
    items.all(|item| {
        identity(item, strategy)
            .is_some_and(|id| order.any(|other| identity(other, strategy) == Some(id)))
    })
}

/// Sorts the elements by `order`. Server-only elements keep their position relative to the first
/// `known` elements, so a new element comes before them.
pub(super) fn reorder(
    items: Vec<Value>,
    order: &[Value],
    known: usize,
    strategy: ListStrategy<'_>,
) -> Vec<Value> {
    let ranks = positions(order, strategy);
    let before = positions(items.get(..known).unwrap_or_default(), strategy);
    let place = |item| {
        identity(item, strategy).map_or((None, None), |id| {
            (ranks.get(id).copied(), before.get(id).copied())
        })
    };
    let places: Vec<_> = items.iter().map(place).collect();
    let mut named = Vec::new();
    let mut others = Vec::new();
    for (item, (rank, was)) in items.into_iter().zip(places) {
        match rank {
            Some(rank) => named.push((rank, was, item)),
            None => others.push((was, item)),
        }
    }
    named.sort_by_key(|(rank, ..)| *rank);
    others.sort_by_key(|(was, _)| *was);
    let mut others = others.into_iter().peekable();
    let mut sorted = Vec::with_capacity(named.len() + others.len());
    for (_, was, item) in named {
        if let Some(was) = was {
            while let Some((_, other)) =
                others.next_if(|(other, _)| other.is_some_and(|other| other < was))
            {
                sorted.push(other);
            }
        }
        sorted.push(item);
    }
    sorted.extend(others.map(|(_, other)| other));
    sorted
}
