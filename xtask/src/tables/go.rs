//! The types and constants of Go packages. A path is a qualified name: `k8s.io/api/core/v1.Pod`.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use tree_sitter::{Node, Parser};

#[derive(Default)]
pub(super) struct Api {
    /// By path.
    pub types: BTreeMap<String, Type>,
    /// Each constant's type and value, by path. A value is a quoted string or another path.
    pub constants: BTreeMap<String, (String, String)>,
}

#[derive(Default)]
pub(super) struct Type {
    pub markers: Markers,
    /// `None` for a struct.
    pub underlying: Option<Use>,
    /// Without the embedded `TypeMeta`.
    pub fields: Vec<Field>,
    pub has_type_meta: bool,
}

pub(super) struct Field {
    /// The name in JSON, or else in protobuf. Empty if the field is inlined.
    pub name: String,
    pub number: Option<u32>,
    pub omits_empty: bool,
    /// Whether it has the tag `omitzero`, which also leaves out a struct.
    pub omits_zero: bool,
    pub of: Use,
    pub markers: Markers,
}

/// A type as a declaration spells it.
pub(super) struct Use {
    pub is_pointer: bool,
    /// `list` or `map` for each level of nesting, from the outside in.
    containers: Vec<&'static str>,
    pub path: String,
}

/// A type with all names resolved.
pub(super) struct Resolved<'a> {
    pub containers: Vec<&'static str>,
    /// The path of a struct or a [`scalar`].
    pub element: &'a str,
    /// The named types on the way to the element.
    pub through: Vec<(&'a str, &'a Type)>,
}

/// The comment lines `+key` and `+key=value` above a declaration.
#[derive(Default)]
pub(super) struct Markers(Vec<(String, String)>);

impl Markers {
    pub(super) fn all(&self, key: &str) -> Vec<&str> {
        self.0
            .iter()
            .filter(|(name, _)| name == key)
            .map(|(_, value)| value.as_str())
            .collect()
    }

    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.all(key).first().copied()
    }
}

/// Splits a path into package and name.
pub(super) fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('.').unwrap_or(("", path))
}

/// The name in `fields.tsv` of a type that is not encoded as an object of its fields.
pub(super) fn scalar(path: &str) -> Option<&'static str> {
    Some(match split(path).1 {
        "string" => "string",
        "int32" | "int64" => "int",
        "bool" => "bool",
        "float64" => "double",
        "[]byte" => "bytes",
        "Time" => "time",
        "MicroTime" => "microtime",
        "Quantity" => "quantity",
        "IntOrString" => "intstr",
        "RawExtension" | "FieldsV1" | "JSON" => "json",
        _ => return None,
    })
}

pub(super) fn entries(directory: &Path) -> Result<Vec<PathBuf>> {
    let entries =
        fs::read_dir(directory).with_context(|| format!("read {}", directory.display()))?;
    entries.map(|entry| Ok(entry?.path())).collect()
}

impl Api {
    /// Adds a package, without its generated files and tests.
    pub(super) fn read(&mut self, package: &str, directory: &Path) -> Result<()> {
        let mut parser = Parser::new();
        parser.set_language(&tree_sitter_go::LANGUAGE.into())?;
        for path in entries(directory)? {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            if name.ends_with(".go") && !name.ends_with("_test.go") && !name.contains("generated") {
                let text = fs::read_to_string(&path)?;
                let tree = parser.parse(&text, None).context("parse Go")?;
                ensure!(
                    !tree.root_node().has_error(),
                    "syntax error in {}",
                    path.display()
                );
                let mut file = File {
                    package,
                    text: &text,
                    imports: HashMap::new(),
                };
                children(tree.root_node()).for_each(|node| file.declare(node, self));
            }
        }
        Ok(())
    }

    /// The value of a string constant.
    pub(super) fn string(&self, path: &str) -> Result<&str> {
        let (_, value) = self
            .constants
            .get(path)
            .with_context(|| format!("no string constant {path}"))?;
        if value.starts_with('"') {
            Ok(value.trim_matches('"'))
        } else {
            self.string(value)
        }
    }

    pub(super) fn resolve<'a>(&'a self, of: &'a Use) -> Resolved<'a> {
        let mut resolved = Resolved {
            containers: of.containers.clone(),
            element: &of.path,
            through: Vec::new(),
        };
        while let Some(
            named @ Type {
                underlying: Some(of),
                ..
            },
        ) = self.types.get(resolved.element)
        {
            resolved.through.push((resolved.element, named));
            resolved.containers.extend(&of.containers);
            resolved.element = &of.path;
        }
        resolved
    }
}

struct File<'a> {
    package: &'a str,
    text: &'a str,
    /// Packages by their name in this file.
    imports: HashMap<&'a str, &'a str>,
}

impl<'a> File<'a> {
    fn declare(&mut self, node: Node<'_>, api: &mut Api) {
        let name = self.child(node, "name");
        let path = self.path(name);
        let of = node.child_by_field_name("type");
        match (node.kind(), of) {
            (
                "import_declaration" | "import_spec_list" | "const_declaration"
                | "type_declaration",
                _,
            ) => {
                children(node).for_each(|node| self.declare(node, api));
            }
            ("import_spec", _) => {
                let package = self.child(node, "path").trim_matches('"');
                let last = package.rsplit('/').next().unwrap_or(package);
                self.imports
                    .insert(if name.is_empty() { last } else { name }, package);
            }
            ("const_spec", _) => {
                // Either `A T = "a"` or `A = T("a")`.
                let value = self.child(node, "value");
                let conversion = value
                    .strip_suffix(')')
                    .and_then(|call| call.split_once('('));
                let (of, value) = conversion.unwrap_or((self.child(node, "type"), value));
                let value = if value.starts_with('"') {
                    value.to_owned()
                } else {
                    self.path(value)
                };
                api.constants.insert(path, (self.path(of), value));
            }
            ("type_spec" | "type_alias", Some(of)) => {
                let mut declared = Type {
                    markers: self.markers(node.parent().unwrap_or(node)),
                    ..Type::default()
                };
                if of.kind() == "struct_type" {
                    declared.fields = children(of)
                        .flat_map(children)
                        .filter_map(|node| self.field(node))
                        .collect();
                    declared.has_type_meta = declared.fields.iter().any(is_type_meta);
                    declared.fields.retain(|field| !is_type_meta(field));
                } else {
                    declared.underlying = Some(self.used(of));
                }
                api.types.insert(path, declared);
            }
            _ => {}
        }
    }

    fn field(&self, node: Node<'_>) -> Option<Field> {
        let tag = |key: &str| {
            let rest = self.child(node, "tag").split_once(&format!("{key}:\""));
            Some(rest?.1.split('"').next()?.split(',').collect::<Vec<_>>())
        };
        let json = tag("json").unwrap_or_default();
        let protobuf = tag("protobuf").unwrap_or_default();
        let name = json
            .first()
            .copied()
            .or_else(|| protobuf.iter().find_map(|part| part.strip_prefix("name=")));
        Some(Field {
            of: self.used(node.child_by_field_name("type")?),
            name: name.unwrap_or_default().to_owned(),
            number: protobuf.get(1).and_then(|number| number.parse().ok()),
            omits_empty: json.contains(&"omitempty"),
            omits_zero: json.contains(&"omitzero"),
            markers: self.markers(node),
        })
    }

    fn used(&self, mut node: Node<'_>) -> Use {
        let is_pointer = node.kind() == "pointer_type";
        let mut containers = Vec::new();
        loop {
            let text = &self.text[node.byte_range()];
            match (node.kind(), children(node).last()) {
                ("pointer_type", Some(inner)) => node = inner,
                (kind @ ("slice_type" | "map_type"), Some(inner)) if text != "[]byte" => {
                    containers.push(if kind == "map_type" { "map" } else { "list" });
                    node = inner;
                }
                _ => {
                    return Use {
                        is_pointer,
                        containers,
                        path: self.path(text),
                    };
                }
            }
        }
    }

    /// The path of `Name` or `import.Name`.
    fn path(&self, identifier: &str) -> String {
        let (import, name) = split(identifier);
        format!(
            "{}.{name}",
            self.imports.get(import).unwrap_or(&self.package)
        )
    }

    /// As in `k8s.io/gengo`, a blank line ends the comment.
    fn markers(&self, node: Node<'_>) -> Markers {
        let above = self.text[..node.start_byte()]
            .trim_end_matches(['\t', ' '])
            .lines()
            .rev();
        let comment = above.map_while(|line| line.trim().strip_prefix("//"));
        let markers = comment.filter_map(|line| line.trim().strip_prefix('+'));
        let pairs = markers.map(|marker| marker.split_once('=').unwrap_or((marker, "")));
        let mut pairs: Vec<_> = pairs
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect();
        pairs.reverse();
        Markers(pairs)
    }

    /// The text of a child, or the empty string.
    fn child(&self, node: Node<'_>, name: &str) -> &'a str {
        node.child_by_field_name(name)
            .map_or("", |child| &self.text[child.byte_range()])
    }
}

fn children(node: Node<'_>) -> impl Iterator<Item = Node<'_>> {
    node.named_children(&mut node.walk())
        .collect::<Vec<_>>()
        .into_iter()
}

fn is_type_meta(field: &Field) -> bool {
    split(&field.of.path).1 == "TypeMeta"
}
