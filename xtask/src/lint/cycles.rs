//! Checks that the modules of some directories form no import cycle.
//!
//! Modules are compared with their siblings, each together with its descendants. So two
//! directories must not use each other, even if no two of their files do.
//!
//! A parent and its descendants are one unit: the parent declares and calls its children, and they
//! use the types that it defines for them. A path that goes through a re-export counts for the
//! module that defines the item, so a parent cannot hide a cycle. Test code is ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, anyhow, ensure};
use proc_macro2::{Delimiter, TokenStream, TokenTree};

/// The checked directories: a crate's sources, and the module in it. Empty is the whole crate.
const CYCLE_FREE: [(&str, &str); 4] = [
    ("cli/net/src", ""),
    ("ebpf/logic/src", ""),
    ("ebpf/programs/src", ""),
    ("node/bpf/src", ""),
];
/// Bounds a chain of re-exports, which may loop in code that does not compile.
const REEXPORTS_MAX: usize = 8;

/// The segments of a Rust path. For a module, they start below the crate's root.
type Segments = Vec<String>;
/// The modules that each module uses, with one path that shows it.
type Graph = BTreeMap<Segments, BTreeMap<Segments, String>>;

/// The paths in one file.
#[derive(Default)]
struct Module {
    /// All paths, also those of `use` declarations.
    used: Vec<Segments>,
    /// The paths of `use` declarations, by the name that they bind.
    imports: BTreeMap<String, Segments>,
}

/// Fails with one cycle of each directory that has any.
pub(crate) fn check(checkout: &Path) -> Result<()> {
    let mut report = String::new();
    for (sources, module) in CYCLE_FREE {
        let root = checkout.join(sources);
        let mut modules = BTreeMap::new();
        read_modules(&root, &[], &mut modules).with_context(|| format!("read {sources}"))?;
        modules.retain(|name, _| module.is_empty() || name.first().is_some_and(|it| it == module));
        ensure!(!modules.is_empty(), "{sources} has no module {module}");

        if let Some(cycle) = find_cycle(&graph(&modules)) {
            report += &format!("\n  in {sources}:\n    {}", cycle.join("\n    "));
        }
    }
    ensure!(report.is_empty(), "import cycles:{report}");
    Ok(())
}

fn read_modules(
    directory: &Path,
    parent: &[String],
    modules: &mut BTreeMap<Segments, Module>,
) -> Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let stem = path.file_stem().unwrap_or_default().to_string_lossy();
        let name = match &*stem {
            "tests" => continue,
            "lib" | "main" | "mod" if path.is_file() => parent.to_vec(),
            _ => [parent, &[stem.into_owned()]].concat(),
        };

        if path.is_dir() {
            read_modules(&path, &name, modules)?;
        } else if path.extension().is_some_and(|it| it == "rs") {
            let module = Module::parse(&fs::read_to_string(&path)?);
            modules.insert(name, module.with_context(|| path.display().to_string())?);
        }
    }
    Ok(())
}

impl Module {
    fn parse(source: &str) -> Result<Self> {
        let tokens = source.parse().map_err(|error| anyhow!("{error}"))?;
        let mut module = Self::default();
        module.scan(tokens);
        Ok(module)
    }

    /// Works on tokens instead of a syntax tree, to also see the paths in macro arguments.
    fn scan(&mut self, tokens: TokenStream) {
        let tokens = Vec::from_iter(tokens);
        let mut rest = tokens.as_slice();

        while let [first, after @ ..] = rest {
            rest = match (first, after) {
                // The attribute applies up to the end of its item.
                (TokenTree::Group(attribute), _)
                    if attribute.to_string().replace(' ', "") == "[cfg(test)]" =>
                {
                    let is_end = |token| is(token, ";") || is_group(token, Delimiter::Brace);
                    after
                        .iter()
                        .position(is_end)
                        .map_or(&[], |end| &after[end + 1..])
                }
                (TokenTree::Group(group), _) => {
                    self.scan(group.stream());
                    after
                }
                (_, [_name, after @ ..]) if is(first, "mod") => after,
                (TokenTree::Ident(_), _) => {
                    let is_use = is(first, "use");
                    let mut paths = Vec::new();
                    let after = take_paths(if is_use { after } else { rest }, &[], &mut paths);
                    for (name, path) in paths {
                        if is_use {
                            self.imports.insert(name, path.clone());
                        }
                        self.used.push(path);
                    }
                    after
                }
                _ => after,
            };
        }
    }
}

/// Reads a path or a use tree into `paths`, each with the name that it would bind. Returns the
/// tokens after it.
fn take_paths<'a>(
    mut tokens: &'a [TokenTree],
    prefix: &[String],
    paths: &mut Vec<(String, Segments)>,
) -> &'a [TokenTree] {
    let mut path = prefix.to_vec();
    while let [TokenTree::Ident(segment), after @ ..] = tokens {
        // `a::{self}` is `a`.
        if segment != "self" || path.is_empty() {
            path.push(segment.to_string());
        }
        match after {
            [a, b, after @ ..] if is(a, ":") && is(b, ":") => tokens = after,
            [keyword, name, ..] if is(keyword, "as") => {
                paths.push((name.to_string(), path));
                return after;
            }
            _ => {
                paths.push((path.last().cloned().unwrap_or_default(), path));
                return after;
            }
        }
    }

    if let [TokenTree::Group(list), after @ ..] = tokens {
        for item in Vec::from_iter(list.stream()).split(|token| is(token, ",")) {
            take_paths(item, &path, paths);
        }
        return after;
    }

    // A glob uses the module itself.
    if tokens.first().is_some_and(|token| is(token, "*")) {
        paths.push(("*".to_owned(), [path, vec!["*".to_owned()]].concat()));
    }
    tokens
}

fn is(token: &TokenTree, text: &str) -> bool {
    !matches!(token, TokenTree::Group(_)) && token.to_string() == text
}

fn is_group(token: &TokenTree, delimiter: Delimiter) -> bool {
    matches!(token, TokenTree::Group(group) if group.delimiter() == delimiter)
}

/// The module that defines what `path` names in the module `from`. `None` for anything that is
/// local to `from`, or not among `modules`.
fn resolve(
    modules: &BTreeMap<Segments, Module>,
    from: &[String],
    path: &[String],
) -> Option<Segments> {
    let mut at = from.to_vec();
    let mut path = path.to_vec();
    let mut reexports = 0;

    while !path.is_empty() {
        let segment = path.remove(0);
        let child = [&at[..], std::slice::from_ref(&segment)].concat();
        let import = modules.get(&at).and_then(|it| it.imports.get(&segment));
        match (segment.as_str(), import) {
            ("crate", _) => at.clear(),
            ("super", _) => drop(at.pop()),
            ("self", _) => {}
            // A lone name may be a variable that is called like a child.
            _ if modules.contains_key(&child) && (at != from || !path.is_empty()) => at = child,
            (_, Some(import)) if reexports < REEXPORTS_MAX => {
                let first = import.first()?;
                let is_internal = ["crate", "super", "self"].contains(&first.as_str())
                    || modules.contains_key(&[&at[..], std::slice::from_ref(first)].concat());
                if !is_internal {
                    return None;
                }
                reexports += 1;
                path.splice(..0, import.iter().cloned());
            }
            _ => break,
        }
    }
    (at != from && modules.contains_key(&at)).then_some(at)
}

fn graph(modules: &BTreeMap<Segments, Module>) -> Graph {
    let mut graph = Graph::new();
    for (from, module) in modules {
        for path in &module.used {
            let Some(to) = resolve(modules, from, path) else {
                continue;
            };

            if from.starts_with(&to) || to.starts_with(from) {
                continue;
            }

            // The edge connects the two siblings below the common ancestor.
            let depth = from.iter().zip(&to).take_while(|(a, b)| a == b).count();
            let edges = graph.entry(from[..=depth].to_vec()).or_default();
            let example = || format!("crate::{} uses {}", from.join("::"), path.join("::"));
            edges.entry(to[..=depth].to_vec()).or_insert_with(example);
        }
    }
    graph
}

/// The uses that make up one cycle.
fn find_cycle(graph: &Graph) -> Option<Vec<String>> {
    // Strip the modules that use no remaining one. Each of the others leads into a cycle.
    let mut left: BTreeSet<&Segments> = graph.keys().collect();
    let next = |left: &BTreeSet<&Segments>, from: &Segments| {
        graph.get(from)?.iter().find(|(to, _)| left.contains(to))
    };

    while let Some(&leaf) = left.iter().find(|from| next(&left, from).is_none()) {
        left.remove(leaf);
    }

    let mut at = *left.first()?;
    let mut walk: Vec<(&Segments, &String)> = Vec::new();
    while walk.iter().all(|(from, _)| *from != at) {
        let (to, example) = next(&left, at)?;
        walk.push((at, example));
        at = to;
    }

    let cycle = walk.into_iter().skip_while(|(from, _)| *from != at);
    Some(cycle.map(|(_, example)| example.clone()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes the files of a crate, and returns its cycle.
    fn cycle(files: &[(&str, &str)]) -> Vec<String> {
        let root = tempfile::tempdir().unwrap();
        for (name, source) in files {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, source).unwrap();
        }
        let mut modules = BTreeMap::new();
        read_modules(root.path(), &[], &mut modules).unwrap();
        find_cycle(&graph(&modules)).unwrap_or_default()
    }

    #[test]
    fn a_cycle_is_found_however_its_last_use_is_written() {
        for (last, shown) in [
            ("use crate::{a::{self, A}};", "crate::a"),
            ("use super::a::*;", "super::a::*"),
            ("fn f() { assert!(crate::a::holds()); }", "crate::a::holds"),
            ("use crate::Renamed;", "crate::Renamed"),
        ] {
            let found = cycle(&[
                ("lib.rs", "mod a; mod b; mod c; pub use a::A as Renamed;"),
                ("a.rs", "use crate::b::B;"),
                ("b.rs", "use super::c;"),
                ("c.rs", last),
            ]);
            let expected = [
                "crate::a uses crate::b::B",
                "crate::b uses super::c",
                &format!("crate::c uses {shown}"),
            ];
            assert_eq!(found, expected);
        }
    }

    #[test]
    fn two_directories_must_not_use_each_other() {
        let found = cycle(&[
            ("a.rs", "mod high; mod low;"),
            ("a/high.rs", "use crate::b::B;"),
            ("a/low.rs", ""),
            ("b.rs", "use crate::a::low::Low;"),
        ]);
        assert_eq!(found.len(), 2, "{found:?}");
    }

    #[test]
    fn a_parent_and_its_child_may_use_each_other() {
        let found = cycle(&[
            ("a.rs", "mod child; struct Shared; fn run() { child::f() }"),
            (
                "a/child.rs",
                "use super::Shared; pub(in crate::a) fn f() {}",
            ),
        ]);
        assert_eq!(found, [""; 0]);
    }

    #[test]
    fn a_reexport_in_the_parent_hides_no_cycle() {
        let found = cycle(&[
            ("a.rs", "mod x; mod y; pub use self::x::X; use y::Y;"),
            ("a/x.rs", "use super::Y;"),
            ("a/y.rs", "use super::X;"),
        ]);
        assert_eq!(
            found,
            ["crate::a::x uses super::Y", "crate::a::y uses super::X"]
        );
    }

    #[test]
    fn tests_and_comments_may_name_any_module() {
        let low = "/// See [`crate::a::A`].\nstruct B; #[cfg(test)] mod tests { use crate::a; }";
        let found = cycle(&[
            ("a.rs", "use crate::b::B;"),
            ("b.rs", low),
            ("b/tests.rs", "use crate::a::A;"),
        ]);
        assert_eq!(found, [""; 0]);
    }

    #[test]
    fn the_listed_directories_have_no_cycle() {
        check(&Path::new(env!("CARGO_MANIFEST_DIR")).join("..")).unwrap();
    }
}
