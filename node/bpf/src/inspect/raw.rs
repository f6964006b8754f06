//! The entries of any map as bytes, for the map browser.
//!
//! A per-CPU map has an entry for each CPU, whose number follows the value. Its values and those of
//! arrays are left out while they are all zeros.

use skep_abi::{MAPS, MapSpec};
use skep_tables::{Field, FieldKind, NotListed, RawMaps};

use crate::error::Error;
use crate::inspect::Inspector;
use crate::loader::layout;

impl RawMaps for Inspector {
    fn fields(&self, map: &str) -> Result<Vec<Field>, NotListed> {
        let (spec, fields) = find(map)?;
        let cpu = spec
            .kind
            .is_per_cpu()
            .then(|| Field::word("cpu", true, spec.key_size + spec.value_size));
        Ok(fields.iter().cloned().chain(cpu).collect())
    }

    fn visit(&self, map: &str, each: &mut dyn FnMut(&[u8])) -> Result<usize, NotListed> {
        let (spec, fields) = find(map)?;
        self.visit_raw(&spec, fields, each)
            .map(|()| 0)
            .map_err(|error| match error {
                Error::Sys { source, .. } => NotListed::new(map, &source.to_string()),
                other => NotListed::new(map, &other.to_string()),
            })
    }
}

impl Inspector {
    fn visit_raw(
        &self,
        spec: &MapSpec,
        fields: &[Field],
        each: &mut dyn FnMut(&[u8]),
    ) -> Result<(), Error> {
        let map = self.maps.raw(spec);
        let size = spec.value_size as usize;
        let (_, stride) = map.value_layout()?;

        // An array with one row is shown even if it is all zeros.
        let is_sparse = spec.kind.is_per_cpu() || (spec.kind.is_array() && spec.entries > 1);
        let secrets: Vec<_> = fields.iter().filter(|field| field.is_secret()).collect();

        // A row of the connection table keeps its bytes when it is freed.
        let state = fields.iter().find(|field| field.kind == FieldKind::CtState);
        let zeros = vec![0; size];
        let mut entry = Vec::new();
        let visit = |key: &[u8], values: &[u8]| {
            for (cpu, value) in (0_u32..).zip(values.chunks(stride)) {
                if is_sparse && value.starts_with(&zeros) {
                    continue;
                }
                entry.clear();
                entry.extend_from_slice(key);
                entry.extend_from_slice(&value[..size]);
                if spec.kind.is_per_cpu() {
                    entry.extend(cpu.to_le_bytes());
                }
                secrets
                    .iter()
                    .for_each(|secret| entry[secret.range()].fill(0));
                if state
                    .is_none_or(|state| entry[state.offset as usize] != skep_abi::CtState::FREE.0)
                {
                    each(&entry);
                }
            }
        };
        map.visit(visit)
    }
}

fn find(map: &str) -> Result<(MapSpec, &'static [Field]), NotListed> {
    let spec = MAPS.into_iter().find(|spec| spec.name == map);
    let spec = spec.ok_or_else(|| NotListed::new(map, "not found; see `skep net map list`"))?;
    let fields = layout::fields(&spec).filter(|_| spec.kind.is_listable());
    let unlisted = || {
        NotListed::new(
            map,
            &format!("the kernel does not list maps of type {}", spec.kind.name()),
        )
    };
    Ok((spec, fields.ok_or_else(unlisted)?))
}
