//! House rules as tests: which layer may know which (the table of ARCHITECTURE.md), what the bare
//! crate contains, where `unsafe` may stand, and how long a line may be.
//!
//! Reads `src/` as text and links nothing, so it is cheap; a violation is named by file and line.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The value layer, which every layer may use. Each of these may use only those before it.
const VALUES: &[&str] = &[
    "limits",
    "canonical",
    "compact",
    "id",
    "payload",
    "request",
    "reply",
    "error",
    "slot",
    "eval",
    "identity",
    "record",
    "proof",
    "bao",
    "membership",
    "placement",
    "stream",
    "message",
    "verified",
];

/// The files with `unsafe`: those that run or confine foreign programs, one for system calls, and
/// the binary's, for its allocator.
const WITH_UNSAFE: &[&str] = &[
    "src/evaluator/gpu/device/pipeline_cache.rs",
    "src/evaluator/subprocess/confine.rs",
    "src/evaluator/wasm/native_code.rs",
    "src/main.rs",
    "src/observe/linux/sys.rs",
    "src/sys.rs",
];

/// What every layer may use besides: certificates, private files, system calls, help for tests, and
/// the decoding of text.
const SHARED: &[&str] =
    &["certificates", "private_files", "simulated", "sys", "interleavings", "windows_text"];

/// A layer and the crate modules that it may name besides the values and itself.
const MAY_USE: &[(&str, &[&str])] = &[
    ("wire", &[]),
    ("thread_pool", &[]),
    ("ledger", &[]),
    ("evaluator", &["thread_pool"]),
    ("fabric", &[]),
    ("cassette", &["ledger"]),
    ("net", &["wire"]),
    (
        "sim",
        &["wire", "ledger", "evaluator", "fabric", "cassette", "node", "client", "memo", "tools"],
    ),
    ("node", &["thread_pool", "wire", "ledger", "evaluator", "fabric", "cassette", "net"]),
    ("client", &["thread_pool", "evaluator", "node"]),
    ("memo", &["evaluator", "node", "client"]),
    ("live", &["thread_pool", "evaluator", "node", "client", "memo"]),
    ("tools", &["evaluator", "node", "client", "memo", "live", "commands"]),
    ("former_methods", &["ledger", "fabric", "cassette", "net", "sim"]),
    ("observe", &[]),
    ("commands", &["node", "observe", "client", "memo"]),
    ("program_inputs", &["memo", "observe"]),
    ("serve", &["evaluator", "node", "client", "memo", "live", "tools", "program_inputs"]),
    ("build_cache", &["node", "client", "memo", "tools", "serve"]),
    (
        "cli",
        &[
            "thread_pool",
            "wire",
            "ledger",
            "evaluator",
            "fabric",
            "cassette",
            "net",
            "node",
            "client",
            "memo",
            "live",
            "tools",
            "observe",
            "commands",
            "program_inputs",
            "serve",
            "build_cache",
            "sim",
        ],
    ),
];

/// External crates and the only layers that may name them, except in tests.
const ONLY_IN: &[(&str, &[&str])] = &[
    (
        "tokio",
        &[
            "net",
            "node",
            "client",
            "memo",
            "live",
            "tools",
            "commands",
            "serve",
            "build_cache",
            "sim",
            "cli",
        ],
    ),
    ("hyper", &["serve", "build_cache", "cli"]),
    ("libp2p", &["net"]),
    ("wasmtime", &["evaluator"]),
    ("wgpu", &["evaluator"]),
    ("naga", &["evaluator"]),
    ("clap", &["cli"]),
];

#[test]
fn every_layer_names_only_what_the_table_allows() {
    let mut wrong = Vec::new();
    for file in rust_files(Path::new("src")) {
        let layer = layer_of(&file);
        let mut is_test = file.components().any(|part| part.as_os_str() == "tests");
        for (number, line) in code_lines(&file) {
            for used in crate_paths(&line) {
                let allowed = layer == "lib"
                    || used == layer
                    || SHARED.contains(&used.as_str())
                    || VALUES.contains(&used.as_str())
                    || MAY_USE
                        .iter()
                        .any(|(name, uses)| *name == layer && uses.contains(&used.as_str()));
                if !allowed {
                    wrong.push(format!(
                        "{}:{number}: `{layer}` must not know `{used}`",
                        file.display()
                    ));
                }
            }
            is_test |= line.trim() == "#[cfg(test)]";
            for (package, layers) in ONLY_IN {
                let named = line.contains(&format!("{package}::"))
                    || line.contains(&format!("use {package};"));
                if named && !is_test && !layers.contains(&layer.as_str()) && layer != "main" {
                    wrong.push(format!(
                        "{}:{number}: `{package}` belongs to {layers:?} only",
                        file.display()
                    ));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "the layer table is broken:\n{}", wrong.join("\n"));
}

#[test]
fn every_value_needs_only_values_before_it() {
    let mut wrong = Vec::new();
    for file in rust_files(Path::new("src/values")) {
        let below = file.strip_prefix("src/values").expect("below values");
        let name = module_of(below);
        let Some(place) = VALUES.iter().position(|value| *value == name) else {
            assert_eq!(name, "mod", "{} is missing in the list of values", file.display());
            continue;
        };
        for (number, line) in code_lines(&file) {
            for used in crate_paths(&line) {
                if !VALUES[..=place].contains(&used.as_str()) {
                    wrong.push(format!("{}:{number}: `{name}` uses `{used}`", file.display()));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "values that are used before their place:\n{}", wrong.join("\n"));
}

/// A parent and its child may need each other. Siblings may not, also not through their children.
#[test]
fn sibling_modules_do_not_need_each_other_in_a_circle() {
    let files = rust_files(Path::new("src")).into_iter().map(|file| (module_path(&file), file));
    let is_test = |module: &[String]| module.iter().any(|name| name.ends_with("tests"));
    let modules: BTreeMap<_, _> = files.filter(|(module, _)| !is_test(module)).collect();
    let mut edges = BTreeSet::new();
    for (module, file) in &modules {
        for used in used_paths(module, file) {
            let common = module.iter().zip(&used).take_while(|(a, b)| a == b).count();
            if let (Some(from), Some(to)) = (module.get(..=common), used.get(..=common)) {
                edges.insert((from.join("::"), to.join("::")));
            }
        }
    }
    // An edge of a circle has both a predecessor and a successor. Remove all others.
    loop {
        let (sources, targets): (BTreeSet<_>, BTreeSet<_>) = edges.iter().cloned().unzip();
        let before = edges.len();
        edges.retain(|(from, to)| targets.contains(from) && sources.contains(to));
        if edges.len() == before {
            break;
        }
    }
    assert!(edges.is_empty(), "these modules need each other: {edges:?}");
}

#[test]
fn unsafe_code_is_only_in_the_listed_files() {
    let mut files = rust_files(Path::new("src"));
    files.retain(|file| code_lines(file).iter().any(|(_, line)| line.contains("unsafe_code")));
    files.sort();
    assert_eq!(files, WITH_UNSAFE.iter().map(Path::new).collect::<Vec<_>>());
}

/// rustfmt leaves comments, strings and macros as long as they are.
#[test]
fn lines_end_at_100_columns() {
    let mut wrong = Vec::new();
    for file in ["src", "tests"].into_iter().flat_map(|folder| rust_files(Path::new(folder))) {
        let text = fs::read_to_string(&file).expect("source is UTF-8");
        let long = (1..).zip(text.lines()).filter(|(_, line)| line.chars().count() > 100);
        wrong.extend(long.map(|(number, _)| format!("{}:{number}", file.display())));
    }
    assert!(wrong.is_empty(), "lines that are too long:\n{}", wrong.join("\n"));
}

#[test]
fn the_bare_crate_and_a_node_alone_have_no_network_engine_or_gpu() {
    let heavy = ["libp2p", "wasmtime", "wgpu", "naga"];
    without_packages(&[], &[&heavy[..], &["tokio"]].concat());
    without_packages(&["--features", "node"], &heavy);
}

/// Fails if the crate with these features needs one of these packages.
fn without_packages(features: &[&str], packages: &[&str]) {
    let tree = ["tree", "--no-default-features", "--edges", "normal", "--prefix", "none"];
    let output = Command::new(env!("CARGO"))
        .args([&tree[..], &["--offline", "--locked"], features].concat())
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let tree = String::from_utf8_lossy(&output.stdout);
    assert!(tree.contains("blake3"), "the tree was listed");
    for package in packages {
        let found = tree
            .lines()
            .find(|line| line.split(' ').next().is_some_and(|name| name.starts_with(package)));
        assert_eq!(found, None, "the crate with {features:?} must not contain {package}");
    }
}

#[test]
fn every_layer_of_the_table_exists() {
    for name in VALUES {
        assert!(
            [format!("{name}.rs"), format!("{name}/mod.rs")].iter().any(|file| Path::new(
                "src/values"
            )
            .join(file)
            .is_file()),
            "the table names `{name}`, src/values has no such file"
        );
    }
    for (name, _) in MAY_USE {
        assert!(
            Path::new("src").join(name).is_dir()
                || Path::new("src").join(name).with_extension("rs").is_file(),
            "the table names `{name}`, src/ has no such folder or file"
        );
    }
}

fn rust_files(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(folder).expect("src is readable") {
        let path = entry.expect("src is readable").path();
        if path.is_dir() {
            files.extend(rust_files(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            files.push(path);
        }
    }
    files
}

/// The layer of a file: its folder in `src`, or the file itself.
fn layer_of(file: &Path) -> String {
    module_of(file.strip_prefix("src").expect("below src"))
}

/// The first part of a path, without the ending of a file.
fn module_of(path: &Path) -> String {
    let first = path.components().next().expect("not empty").as_os_str().to_string_lossy();
    first.trim_end_matches(".rs").to_owned()
}

/// The identifier at the beginning of a text.
fn word(text: &str) -> &str {
    let end = text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len());
    &text[..end]
}

/// Lines with code, without comments.
fn code_lines(file: &Path) -> Vec<(usize, String)> {
    let text = fs::read_to_string(file).expect("source is UTF-8");
    let code = |line: &str| line.split("//").next().unwrap_or_default().to_owned();
    text.lines().enumerate().map(|(index, line)| (index + 1, code(line))).collect()
}

/// The modules named right after `crate::` (or in a `crate::{..}` group on the line).
fn crate_paths(line: &str) -> Vec<String> {
    let mut names = Vec::new();
    for rest in line.split("crate::").skip(1) {
        match rest.strip_prefix('{') {
            Some(group) => {
                names.extend(
                    group
                        .split([',', '}'])
                        .map(|part| word(part.trim()).to_owned())
                        .filter(|name| !name.is_empty()),
                );
            }
            None => names.push(word(rest).to_owned()),
        }
    }
    names.retain(|name| name.chars().next().is_some_and(char::is_lowercase));
    names
}

/// The path of a file's module: `["net", "driver"]` for `src/net/driver.rs`.
fn module_path(file: &Path) -> Vec<String> {
    let below = file.strip_prefix("src").expect("below src").with_extension("");
    let names = below.iter().map(|name| name.to_string_lossy().into_owned());
    names.filter(|name| name != "mod" && name != "lib").collect()
}

/// The paths that a module names with `crate::` or `super::`, made absolute. Inline tests are left
/// out. A group such as `super::{a, b::C}` counts as `super::a` and `super::b`.
fn used_paths(module: &[String], file: &Path) -> Vec<Vec<String>> {
    let lines = code_lines(file).into_iter().map(|(_, line)| line);
    let code = lines.take_while(|line| line != "mod tests {").collect::<Vec<_>>().join(" ");
    // A hidden alias under a former path is no dependency.
    let code = code.replace("#[doc(hidden)] pub use crate::", "");
    let starts = code.match_indices("crate::").chain(code.match_indices("super::"));
    let mut paths = Vec::new();
    for (start, _) in starts.filter(|(start, _)| !code[..*start].ends_with("::")) {
        let (mut path, mut rest) = (module.to_vec(), &code[start..]);
        while let Some(after) = rest[word(rest).len()..].strip_prefix("::") {
            match word(rest) {
                "crate" => path.clear(),
                "super" => drop(path.pop()),
                name => path.push(name.to_owned()),
            }
            rest = after;
        }
        let group = rest.strip_prefix('{').and_then(|group| group.split(';').next());
        for last in group.unwrap_or(word(rest)).split(',') {
            paths.push([&path[..], &[word(last.trim()).to_owned()]].concat());
        }
    }
    paths
}
