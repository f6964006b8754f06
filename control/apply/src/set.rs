//! Sets of field paths, stored as trees.

use std::cmp::Ordering;

use skep_schema::{Shape, ShapeId, Shapes};

use crate::element::Element;

/// A set of paths. A path in the set does not include its parents or children.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Set {
    /// Sorted by element. Each node is a member or has children.
    pub(crate) nodes: Vec<Node>,
}

/// An element and its children.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Node {
    pub element: Element,
    /// Whether the element itself is in the set.
    pub member: bool,
    pub children: Set,
}

impl Node {
    fn is_empty(&self) -> bool {
        !self.member && self.children.is_empty()
    }
}

impl Set {
    /// The empty set.
    #[must_use]
    pub const fn new() -> Self {
        Self { nodes: Vec::new() }
    }

    /// The set of fields with these dotted paths, e.g. `metadata.name`.
    #[must_use]
    pub fn of_fields(paths: &[&str]) -> Self {
        let mut set = Self::new();
        for path in paths {
            let path: Vec<Element> = path.split('.').map(Element::field).collect();
            set.insert(&path);
        }
        set
    }

    /// Whether the set is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Adds a path. The empty path is ignored: nobody owns the whole object.
    pub fn insert(&mut self, path: &[Element]) {
        let Some((last, parents)) = path.split_last() else {
            return;
        };
        let mut set = self;
        for element in parents {
            let Some(node) = set.node(element) else {
                return;
            };
            set = &mut node.children;
        }
        if let Some(node) = set.node(last) {
            node.member = true;
        }
    }

    /// The node of an element. Created if missing.
    fn node(&mut self, element: &Element) -> Option<&mut Node> {
        let at = self
            .nodes
            .binary_search_by(|node| node.element.cmp(element))
            .unwrap_or_else(|at| {
                self.nodes.insert(
                    at,
                    Node {
                        element: element.clone(),
                        member: false,
                        children: Self::new(),
                    },
                );
                at
            });
        self.nodes.get_mut(at)
    }

    pub(crate) fn get(&self, element: &Element) -> Option<&Node> {
        let at = self
            .nodes
            .binary_search_by(|node| node.element.cmp(element))
            .ok()?;
        self.nodes.get(at)
    }

    /// Whether the set has a path.
    #[must_use]
    pub fn has(&self, path: &[Element]) -> bool {
        let Some((last, parents)) = path.split_last() else {
            return false;
        };
        let set = parents.iter().try_fold(self, |set, element| {
            set.get(element).map(|node| &node.children)
        });
        set.and_then(|set| set.get(last))
            .is_some_and(|node| node.member)
    }

    /// Makes a set from nodes in any order. Their elements must differ.
    pub(crate) fn from_nodes(mut nodes: Vec<Node>) -> Self {
        nodes.retain(|node| !node.is_empty());
        if !nodes.is_sorted_by(|a, b| a.element <= b.element) {
            nodes.sort_by(|a, b| a.element.cmp(&b.element));
        }
        Self { nodes }
    }

    /// Visits the nodes of both sets in order.
    fn zip(
        &self,
        other: &Self,
        mut with: impl FnMut(Option<&Node>, Option<&Node>) -> Option<Node>,
    ) -> Self {
        let mut left = self.nodes.iter().peekable();
        let mut right = other.nodes.iter().peekable();
        let mut nodes = Vec::new();
        loop {
            let order = match (left.peek(), right.peek()) {
                (None, None) => break,
                (Some(_), None) => Ordering::Less,
                (None, Some(_)) => Ordering::Greater,
                (Some(a), Some(b)) => a.element.cmp(&b.element),
            };
            let node = match order {
                Ordering::Less => with(left.next(), None),
                Ordering::Greater => with(None, right.next()),
                Ordering::Equal => with(left.next(), right.next()),
            };
            nodes.extend(node.filter(|node| !node.is_empty()));
        }
        Self { nodes }
    }

    /// The paths in either set.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        self.zip(other, |a, b| match (a, b) {
            (Some(a), Some(b)) => Some(Node {
                element: a.element.clone(),
                member: a.member || b.member,
                children: a.children.union(&b.children),
            }),
            (one, other) => one.or(other).cloned(),
        })
    }

    /// The paths in both sets.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        self.zip(other, |a, b| match (a, b) {
            (Some(a), Some(b)) => Some(Node {
                element: a.element.clone(),
                member: a.member && b.member,
                children: a.children.intersection(&b.children),
            }),
            _ => None,
        })
    }

    /// The paths in this set and not in the other. Parents and children of removed paths stay.
    #[must_use]
    pub fn difference(&self, other: &Self) -> Self {
        let mut left = self.clone();
        left.subtract(other);
        left
    }

    /// Removes the paths of the other set, like [`Set::difference`].
    pub fn subtract(&mut self, other: &Self) {
        if other.is_empty() {
            return;
        }
        self.nodes.retain_mut(|node| {
            if let Some(gone) = other.get(&node.element) {
                node.member &= !gone.member;
                node.children.subtract(&gone.children);
            }
            !node.is_empty()
        });
    }

    /// Removes the paths of the other set and everything below them.
    pub fn prune(&mut self, other: &Self) {
        if other.is_empty() {
            return;
        }
        self.nodes.retain_mut(|node| {
            let gone = other.get(&node.element);
            if let Some(gone) = gone {
                node.children.prune(&gone.children);
            }
            !gone.is_some_and(|gone| gone.member) && !node.is_empty()
        });
    }

    /// Calls `with` for each path. At each level, paths that end there come first.
    pub fn each(&self, with: &mut dyn FnMut(&[Element])) {
        self.each_below(&mut Vec::new(), with);
    }

    fn each_below(&self, path: &mut Vec<Element>, with: &mut dyn FnMut(&[Element])) {
        for node in self.nodes.iter().filter(|node| node.member) {
            path.push(node.element.clone());
            with(path);
            path.pop();
        }
        for node in &self.nodes {
            path.push(node.element.clone());
            node.children.each_below(path, with);
            path.pop();
        }
    }

    /// The paths in the order of [`Set::each`].
    #[must_use]
    pub fn paths(&self) -> Vec<Vec<Element>> {
        let mut paths = Vec::new();
        self.each(&mut |path| paths.push(path.to_vec()));
        paths
    }

    /// Adds every struct field that has a member below it.
    pub(crate) fn with_named(&self, shapes: &Shapes, at: Option<ShapeId>) -> Self {
        let shape = at.map(|id| shapes.shape(id));
        let nodes = self.nodes.iter().map(|node| {
            let (child, named) = match (&node.element, shape) {
                (Element::Field(name), Some(Shape::Map { fields, rest })) => match fields.get(name)
                {
                    Some(field) => (Some(field.shape), true),
                    None => (*rest, false),
                },
                (Element::Key(_), Some(Shape::Keyed { item, .. })) => (Some(*item), false),
                _ => (None, false),
            };
            Node {
                element: node.element.clone(),
                member: node.member || (named && !node.children.is_empty()),
                children: node.children.with_named(shapes, child),
            }
        });
        Self {
            nodes: nodes.collect(),
        }
    }

    /// Adapts the set to a schema in which a list or map became atomic: an owner of something
    /// inside now owns all of it.
    pub(crate) fn reconcile(&mut self, shapes: &Shapes, at: ShapeId) {
        let shape = shapes.shape(at);
        for node in self
            .nodes
            .iter_mut()
            .filter(|node| !node.children.is_empty())
        {
            let child = match (&node.element, shape) {
                (Element::Field(name), Shape::Map { fields, rest }) => {
                    fields.get(name).map(|field| field.shape).or(*rest)
                }
                (Element::Key(_), Shape::Keyed { item, .. }) => Some(*item),
                _ => None,
            };
            match child {
                Some(id) if matches!(shapes.shape(id), Shape::Leaf) => {
                    (node.member, node.children) = (true, Self::new());
                }
                Some(id) => node.children.reconcile(shapes, id),
                None => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(paths: &[&str]) -> Set {
        Set::of_fields(paths)
    }

    #[test]
    fn parents_and_children_are_separate_members() {
        let both = set(&["a", "a.b"]);
        assert_eq!(both.difference(&set(&["a"])), set(&["a.b"]));
        assert_eq!(both.difference(&set(&["a.b"])), set(&["a"]));
        let mut pruned = both.clone();
        pruned.prune(&set(&["a"]));
        assert_eq!(pruned, Set::new());
        assert_eq!(both.intersection(&set(&["a.b", "c"])), set(&["a.b"]));
        assert_eq!(set(&["a"]).union(&set(&["a.b"])), both);
        assert!(both.has(&[Element::field("a")]) && !set(&["a.b"]).has(&[Element::field("a")]));
    }

    #[test]
    fn shorter_paths_come_first() {
        let paths: Vec<String> = set(&["a.b", "c", "b"])
            .paths()
            .iter()
            .map(|p| crate::path_text(p))
            .collect();
        assert_eq!(paths, [".b", ".c", ".a.b"]);
    }
}
