//! Which nodes have which images.

use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::ContainerImage;

use crate::node_info::NodeId;

/// An image that at least one node has.
pub(crate) struct Image {
    /// The size that the first node reported.
    pub(crate) size_bytes: i64,
    /// How many nodes have it.
    pub(crate) nodes: u32,
    /// A bit for each node.
    bits: Vec<u64>,
}

impl Image {
    pub(crate) fn is_on(&self, node: NodeId) -> bool {
        self.bits
            .get(node / 64)
            .is_some_and(|bits| bits & (1 << (node % 64)) != 0)
    }
}

#[derive(Default)]
pub(super) struct Images {
    by_name: HashMap<Arc<str>, Image>,
    by_node: HashMap<NodeId, Vec<Arc<str>>>,
}

impl Images {
    pub(super) fn get(&self, name: &str) -> Option<&Image> {
        self.by_name.get(name)
    }

    /// Replaces the images of a node.
    pub(super) fn set(&mut self, node: NodeId, images: &[ContainerImage]) {
        let word = node / 64;
        let bit = 1 << (node % 64);
        for name in self.by_node.remove(&node).unwrap_or_default() {
            match self.by_name.get_mut(&name) {
                Some(image) if image.nodes > 1 => {
                    image.nodes -= 1;
                    image.bits[word] &= !bit;
                }
                _ => drop(self.by_name.remove(&name)),
            }
        }
        for reported in images {
            for name in reported.names.iter().flatten().map(String::as_str) {
                let name = self
                    .by_name
                    .get_key_value(name)
                    .map_or_else(|| name.into(), |(name, _)| Arc::clone(name));
                let new = Image {
                    size_bytes: reported.size_bytes.unwrap_or(0),
                    nodes: 0,
                    bits: Vec::new(),
                };
                let image = self.by_name.entry(Arc::clone(&name)).or_insert(new);
                if !image.is_on(node) {
                    image.bits.resize(image.bits.len().max(word + 1), 0);
                    image.bits[word] |= bit;
                    image.nodes += 1;
                    self.by_node.entry(node).or_default().push(name);
                }
            }
        }
    }
}
