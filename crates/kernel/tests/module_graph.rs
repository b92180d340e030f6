//! Checks that the crate's top-level modules have no dependency cycle.
//!
//! Dependencies are read from `crate::` paths. Comments and `tests.rs` files are ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::{fs, io};

type Graph = BTreeMap<String, BTreeSet<String>>;

/// Returns the first segment of every `crate::` path in a file or directory. `depth` is the number
/// of modules between `path` and the crate root, including its own.
fn dependencies(path: &Path, depth: usize) -> io::Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            names.extend(dependencies(&entry?.path(), depth + 1)?);
        }
    } else if !path.ends_with("tests.rs") {
        let relative_root = format!("use {}", "super::".repeat(depth));
        let source = fs::read_to_string(path)?;
        for line in source.lines().filter(|line| !line.trim_start().starts_with("//")) {
            let is_opaque = line.contains("crate::{") || line.starts_with(&relative_root);
            assert!(
                !is_opaque,
                "{}: write `use crate::module` instead of `{line}`",
                path.display()
            );
            for rest in line.split("crate::").skip(1) {
                names.insert(
                    rest.chars().take_while(|&c| c.is_alphanumeric() || c == '_').collect(),
                );
            }
        }
    }
    Ok(names)
}

/// Repeatedly removes leaves, and returns the modules that are in a cycle or depend on one.
fn cyclic_modules(mut graph: Graph) -> Vec<String> {
    loop {
        let remaining: Vec<String> = graph.keys().cloned().collect();
        graph.retain(|module, uses| {
            uses.iter().any(|used| used != module && remaining.contains(used))
        });
        if graph.len() == remaining.len() {
            return remaining;
        }
    }
}

#[test]
fn top_level_modules_are_acyclic() -> io::Result<()> {
    let mut graph = Graph::new();
    // Cargo runs tests in the package's root directory.
    for entry in fs::read_dir("src")? {
        let path = entry?.path();
        let module = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        graph.entry(module).or_default().extend(dependencies(&path, 1)?);
    }
    assert_eq!(cyclic_modules(graph.clone()), [""; 0], "dependency cycle in {graph:#?}");

    graph.entry("purse".to_owned()).or_default().insert("scheduler".to_owned());
    assert!(!cyclic_modules(graph).is_empty(), "the check must detect an injected cycle");
    Ok(())
}
