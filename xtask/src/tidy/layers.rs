//! Imports between the top-level modules of a crate run one way.
//!
//! A crate's root lists its modules in layers, lowest first, each under a line `// Layer: NAME`. A module may import
//! from earlier layers, and from its own as long as no cycle results. Test code is exempt.
//! A name that ends in `(cyclic)` declares modules that refer to each other, as the parts of a recursive type do.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, anyhow};
use proc_macro2::{Delimiter, TokenStream, TokenTree};

use super::exceptions::Counts;
use super::tasks::is_spawn;
use super::{error_text, keys};

const HEADING: &str = "// Layer:";
const CYCLIC: &str = "(cyclic)";
/// The crates that compose others. They may declare no cyclic layer.
const ACYCLIC: [&str; 5] = [
    "agent-ebpf/src",
    "agent/cmd",
    "agent/src",
    "control-plane/src",
    "control-plane/api/src",
];
/// A crate with at most this many modules needs no headings: it is one layer.
const MAX_UNLISTED: usize = 8;

/// Module → the modules that it imports, each with a file that does so.
type Imports<'a> = BTreeMap<&'a str, BTreeMap<&'a str, &'a Path>>;

/// What the other rules need to know of the code outside tests.
#[derive(Default)]
pub(super) struct Found {
    pub(super) spawns: Counts,
    pub(super) text_decisions: Counts,
    pub(super) keys: keys::Keys,
}

impl Found {
    /// Looks at the last token of `head`.
    fn note(&mut self, file: &Path, head: &[TokenTree], tail: &[TokenTree]) {
        if is_spawn(head, tail) {
            *self.spawns.entry(file.to_owned()).or_default() += 1;
        }
        if error_text::is_decision(head, tail) {
            *self.text_decisions.entry(file.to_owned()).or_default() += 1;
        }
        if let Some(TokenTree::Literal(literal)) = head.last() {
            for key in keys::within(&literal.to_string()) {
                self.keys.insert(key.to_owned(), file.to_owned());
            }
        }
    }

    /// Scans a crate of one file, `lib.rs`.
    #[cfg(test)]
    pub(super) fn of(code: &str) -> Self {
        let (workspace, root) = (
            tempfile::tempdir().expect("a directory"),
            Path::new("lib.rs"),
        );
        std::fs::write(workspace.path().join(root), code).expect("a file");
        let mut found = Self::default();
        check(workspace.path(), root, &mut found, &mut Vec::new()).expect("a readable crate");
        found
    }
}

/// Checks the crate whose `lib.rs` or `main.rs` is `root`, relative to `workspace`, and adds to `found`.
pub(super) fn check(
    workspace: &Path,
    root: &Path,
    found: &mut Found,
    faults: &mut Vec<String>,
) -> Result<()> {
    let mut scan = Scan {
        workspace,
        directory: root.parent().unwrap_or(root),
        names: BTreeMap::new(),
        found,
    };
    let text = scan.file(root, &[])?;
    let layers = layers(&text);
    let layer = |module: &str| layers.get(module).copied().unwrap_or_default();
    let aliases = aliases(&text)?;
    let acyclic = ACYCLIC.iter().any(|it| root.starts_with(it));
    let headings = text.lines().filter(|it| it.starts_with(HEADING));
    let cyclic: Vec<usize> = (headings.zip(1..))
        .filter_map(|(heading, layer)| (!acyclic && heading.ends_with(CYCLIC)).then_some(layer))
        .collect();

    let mut imports = Imports::new();
    for (module, names) in &scan.names {
        if layer(module) == 0 && scan.names.len() > MAX_UNLISTED {
            let root = root.display();
            faults.push(format!("{root}: `{module}` is under no `{HEADING}` line"));
        }
        for (name, file) in names {
            let mut candidates = [Some(name), aliases.get(name)].into_iter().flatten();
            let Some(target) = candidates.find(|it| scan.names.contains_key(*it)) else {
                continue;
            };
            if layer(target) > layer(module) {
                let file = file.display();
                faults.push(format!("{file}: imports `{target}` from a higher layer"));
            } else if target != module && !cyclic.contains(&layer(module)) {
                imports.entry(module).or_default().insert(target, file);
            }
        }
    }
    let mut reported = BTreeSet::new();
    for cycle in imports.keys().filter_map(|it| shortest_cycle(&imports, it)) {
        if reported.insert(cycle.iter().cloned().collect::<BTreeSet<_>>()) {
            faults.push(format!("import cycle: {}", cycle.join(", ")));
        }
    }
    Ok(())
}

/// The imports that lead from `start` back to it.
fn shortest_cycle(imports: &Imports<'_>, start: &str) -> Option<Vec<String>> {
    let mut queue = VecDeque::from([(start, Vec::new())]);
    let mut seen = BTreeSet::new();
    while let Some((module, steps)) = queue.pop_front() {
        for (&target, file) in imports.get(module).into_iter().flatten() {
            let mut steps = steps.clone();
            steps.push(format!("{} imports `{target}`", file.display()));
            if target == start {
                return Some(steps);
            }
            if seen.insert(target) {
                queue.push_back((target, steps));
            }
        }
    }
    None
}

/// Each module with the number of headings above it.
fn layers(root: &str) -> BTreeMap<&str, usize> {
    let mut layer = 0;
    let mut layers = BTreeMap::new();
    for line in root.lines() {
        let mut words = line
            .split([' ', ';'])
            .skip_while(|it| it.starts_with("pub"));
        if line.starts_with(HEADING) {
            layer += 1;
        } else if let (Some("mod"), Some(name)) = (words.next(), words.next()) {
            layers.insert(name, layer);
        }
    }
    layers
}

/// The names that the root imports or re-exports, each with the first segment of its path.
fn aliases(root: &str) -> Result<BTreeMap<String, String>> {
    let items = syn::parse_file(root)?.items;
    let mut trees: Vec<_> = (items.iter())
        .filter_map(|item| match item {
            syn::Item::Use(item) => Some((None, &item.tree)),
            _ => None,
        })
        .collect();
    let mut aliases = BTreeMap::new();
    while let Some((first, tree)) = trees.pop() {
        match tree {
            syn::UseTree::Path(path) => {
                let segment = Some(&path.ident).filter(|it| *it != "crate" && *it != "self");
                trees.push((first.or(segment), &path.tree));
            }
            syn::UseTree::Group(group) => trees.extend(group.items.iter().map(|it| (first, it))),
            syn::UseTree::Name(syn::UseName { ident: name })
            | syn::UseTree::Rename(syn::UseRename { rename: name, .. }) => {
                aliases.extend(first.map(|first| (name.to_string(), first.to_string())));
            }
            syn::UseTree::Glob(_) => {}
        }
    }
    Ok(aliases)
}

/// Walks the tokens of a crate, so that paths in macro calls count too.
struct Scan<'a> {
    workspace: &'a Path,
    directory: &'a Path,
    /// Top-level module → the names of the crate's root that it mentions, each with a file that does so.
    names: BTreeMap<String, BTreeMap<String, PathBuf>>,
    found: &'a mut Found,
}

impl Scan<'_> {
    /// Scans a file and its submodules, and returns its text.
    fn file(&mut self, file: &Path, module: &[String]) -> Result<String> {
        let text = std::fs::read_to_string(self.workspace.join(file))
            .with_context(|| format!("failed to read {}", file.display()))?;
        let tokens = text
            .parse()
            .map_err(|error| anyhow!("failed to parse {}: {error}", file.display()))?;
        self.tokens(tokens, file, module)?;
        Ok(text)
    }

    fn tokens(&mut self, stream: TokenStream, file: &Path, module: &[String]) -> Result<()> {
        let tokens: Vec<_> = stream.into_iter().collect();
        let mut rest = tokens.as_slice();
        loop {
            rest = match rest {
                [] => return Ok(()),
                [attribute, item @ ..] if is_exempt(attribute) => {
                    let end = item.iter().position(ends_item);
                    end.map_or(&[], |end| &item[end + 1..])
                }
                [keyword, TokenTree::Ident(name), body, tail @ ..] if is(keyword, "mod") => {
                    let inner = [module, &[name.to_string()]].concat();
                    self.names.entry(inner[0].clone()).or_default();
                    if let TokenTree::Group(body) = body {
                        self.tokens(body.stream(), file, &inner)?;
                    } else {
                        self.file(&self.directory.join(inner.join("/") + ".rs"), &inner)?;
                    }
                    tail
                }
                [TokenTree::Group(group), tail @ ..] => {
                    self.tokens(group.stream(), file, module)?;
                    tail
                }
                [_, tail @ ..] => {
                    self.found
                        .note(file, &tokens[..tokens.len() - tail.len()], tail);
                    if let Some(names) = module.first().and_then(|it| self.names.get_mut(it)) {
                        for name in root_names(rest, module.len()) {
                            names.entry(name).or_insert_with(|| file.to_owned());
                        }
                    }
                    tail
                }
            };
        }
    }
}

/// The names of the crate's root in a path that starts at `tokens`, in a module `depth` levels below the root.
fn root_names(tokens: &[TokenTree], depth: usize) -> Vec<String> {
    match tokens {
        [first, colon, _, tail @ ..] if depth > 0 && is(colon, ":") => match first {
            _ if is(first, "crate") => root_names(tail, 0),
            _ if is(first, "super") => root_names(tail, depth - 1),
            _ => Vec::new(),
        },
        [TokenTree::Ident(name), ..] if depth == 0 => vec![name.to_string()],
        [TokenTree::Group(group), ..] => {
            let tokens: Vec<_> = group.stream().into_iter().collect();
            let paths = tokens.split(|it| is(it, ","));
            paths.flat_map(|path| root_names(path, depth)).collect()
        }
        _ => Vec::new(),
    }
}

fn is(token: &TokenTree, text: &str) -> bool {
    match token {
        TokenTree::Ident(ident) => ident == text,
        TokenTree::Punct(punct) => text.chars().eq([punct.as_char()]),
        _ => false,
    }
}

/// Whether this is the attribute of test code or of a generated module.
fn is_exempt(token: &TokenTree) -> bool {
    matches!(token, TokenTree::Group(group) if group.delimiter() == Delimiter::Bracket && {
        let text = group.stream().to_string().replace(' ', "");
        text == "cfg(test)" || (text.starts_with("path=") && text.contains("generated/")) || text.starts_with("cfg(any(test,feature")
    })
}

fn ends_item(token: &TokenTree) -> bool {
    is(token, ";")
        || is(token, ",")
        || matches!(token, TokenTree::Group(group) if group.delimiter() == Delimiter::Brace)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The faults of a crate in which `b` imports `a`, and `a/inner.rs` holds `code`.
    fn faults(root: &str, code: &str) -> Vec<String> {
        let workspace = tempfile::tempdir().expect("a directory");
        std::fs::create_dir(workspace.path().join("a")).expect("a directory");
        for (file, text) in [
            ("lib.rs", root),
            ("a.rs", "mod inner;"),
            ("a/inner.rs", code),
            ("b.rs", "use crate::a::A;"),
        ] {
            std::fs::write(workspace.path().join(file), text).expect("a file");
        }
        let mut faults = Vec::new();
        check(
            workspace.path(),
            Path::new("lib.rs"),
            &mut Found::default(),
            &mut faults,
        )
        .expect("a readable crate");
        faults
    }

    const LAYERS: &str =
        "// Layer: low\nmod a;\n// Layer: high\npub mod b;\npub use b::{B, C as D};";

    #[test]
    fn an_upward_import_is_found_in_every_form() {
        for code in [
            "use crate::b::B;",
            "use crate::{a::A, b};",
            "use crate::B;",
            "use crate::D;",
            "use super::super::b;",
            "mod inline { use super::super::super::b; }",
            "fn f() { println!(\"{}\", crate::b::g()); }",
            "#[cfg(test)] mod tests; use crate::b;",
            "#[cfg(not(test))] use crate::b;",
        ] {
            let expected = ["a/inner.rs: imports `b` from a higher layer"];
            assert_eq!(faults(LAYERS, code), expected, "{code}");
        }
    }

    #[test]
    fn tests_comments_and_siblings_are_not_imports() {
        for code in [
            "#[cfg(test)] mod tests { use crate::b; }",
            "/// See [`crate::b`].\npub(crate) fn b() {}",
            "use super::b;",
            "use crate::a::{b};",
        ] {
            assert_eq!(faults(LAYERS, code), [""; 0], "{code}");
        }
    }

    #[test]
    fn a_cycle_within_a_layer_is_reported_once() {
        assert_eq!(faults("mod a;\nmod b;", ""), [""; 0]);
        assert_eq!(
            faults("mod a;\nmod b;", "use crate::b;"),
            ["import cycle: a/inner.rs imports `b`, b.rs imports `a`"]
        );
    }

    #[test]
    fn a_declared_cycle_stays_within_its_layer() {
        let root = "// Layer: tree (cyclic)\nmod a;\nmod b;\n// Layer: top\nmod c {}";
        let expected = ["a/inner.rs: imports `c` from a higher layer"];
        assert_eq!(faults(root, "use crate::{b, c};"), expected);
    }

    #[test]
    fn a_large_crate_must_list_its_layers() {
        let more: Vec<_> = (0..MAX_UNLISTED)
            .map(|n| format!("mod m{n} {{}}"))
            .collect();
        let root = format!("mod a;\n// Layer: rest\n{}", more.join("\n"));
        let expected = ["lib.rs: `a` is under no `// Layer:` line"];
        assert_eq!(faults(&root, ""), expected);
    }
}
