//! Entries as bytes, for code that handles maps of any type.

use skep_abi::{Map, Plain as _, Sealed};

/// An entry as the kernel stores it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RawEntry {
    /// The key.
    pub key: Vec<u8>,
    /// The value, followed by its seal if the map has seals.
    pub value: Vec<u8>,
}

/// The content of a map.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MapDump {
    /// The map's size.
    pub capacity: u32,
    /// The entries, in any order.
    pub entries: Vec<RawEntry>,
}

impl RawEntry {
    pub(crate) fn encode<M: Map>(key: &M::Key, value: &M::Value) -> Self {
        let mut bytes = value.as_bytes().to_vec();
        if M::SPEC.is_sealed {
            let seal = Sealed::new(key, *value).seal;
            bytes.extend(seal.into_iter().flat_map(u32::to_ne_bytes));
        }
        Self {
            key: key.as_bytes().to_vec(),
            value: bytes,
        }
    }

    /// `None` if the entry is too short for this map.
    pub(crate) fn decode<M: Map>(&self) -> Option<(M::Key, M::Value)> {
        M::Key::from_prefix(&self.key).zip(M::Value::from_prefix(&self.value))
    }
}

#[cfg(test)]
mod tests {
    use skep_abi::{INTERFACES, Interface, ROUND_ROBIN};

    use super::*;

    #[test]
    fn only_the_values_of_sealed_maps_get_a_seal() {
        let plain = RawEntry::encode::<ROUND_ROBIN>(&1, &2);
        assert_eq!(plain.value.len(), ROUND_ROBIN.value_size as usize);
        assert_eq!(plain.decode::<ROUND_ROBIN>(), Some((1, 2)));

        let [one, two] =
            [1, 2].map(|key| RawEntry::encode::<INTERFACES>(&key, &Interface::default()));
        assert_eq!(one.value.len(), INTERFACES.value_size as usize);
        assert_ne!(one.value, two.value);
    }
}
