//! Only the supervisor starts long-lived tasks and threads.
//!
//! A program cannot tell how long a task lives. So each other `spawn` in the product must be in [`LIST`], which says what
//! bounds the task, or what notices its panic.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use proc_macro2::TokenTree;

/// Lines of `FILE COUNT REASON`.
pub(super) const LIST: &str = "xtask/src/tidy/unsupervised.txt";
const EXEMPT: [&str; 2] = ["proto/supervisor", "tests"];

/// The number of calls by file.
pub(super) type Spawns = BTreeMap<PathBuf, usize>;

/// Whether the last token of `head` starts a task or a thread.
pub(super) fn is_spawn(head: &[TokenTree], tail: &[TokenTree]) -> bool {
    let [before @ .., TokenTree::Ident(name)] = head else {
        return false;
    };
    if !["spawn", "spawn_on", "spawn_local", "spawn_scoped"]
        .iter()
        .any(|it| name == it)
    {
        return false;
    }
    match (before, tail) {
        ([.., TokenTree::Ident(keyword)], _) if keyword == "fn" => false,
        // A child of a component, of the store or of the controllers.
        ([.., TokenTree::Ident(path), _, _], _)
            if path == "pintle_supervisor" || path == "runtime" =>
        {
            false
        }
        ([.., TokenTree::Ident(receiver), _], _) if receiver == "host" => false,
        // A process is spawned without arguments.
        (_, [TokenTree::Group(arguments), ..]) => !arguments.stream().is_empty(),
        // A path that is imported, or passed as a function.
        ([.., TokenTree::Punct(colon)], _) => colon.as_char() == ':',
        _ => false,
    }
}

pub(super) fn check(mut spawns: Spawns, list: &str, faults: &mut Vec<String>) {
    for line in list
        .lines()
        .filter(|it| !it.is_empty() && !it.starts_with('#'))
    {
        let [file, count, _reason] = line.splitn(3, ' ').collect::<Vec<_>>()[..] else {
            faults.push(format!(
                "{LIST}: invalid line `{line}`: expected FILE COUNT REASON"
            ));
            continue;
        };
        let found = spawns.remove(Path::new(file)).unwrap_or_default();
        if count != found.to_string() {
            faults.push(format!(
                "{file}: spawns in {found} places, but {LIST} accounts for {count}"
            ));
        }
    }
    spawns.retain(|file, _| !EXEMPT.iter().any(|it| file.starts_with(it)));
    faults.extend(spawns.iter().map(|(file, count)| {
        let file = file.display();
        format!("{file}: spawns in {count} places; make a long-lived task a component of pintle_supervisor, and list any other in {LIST}")
    }));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(code: &str, list: &str) -> Vec<String> {
        let workspace = tempfile::tempdir().expect("a directory");
        std::fs::write(workspace.path().join("lib.rs"), code).expect("a file");
        let mut faults = Vec::new();
        let spawns =
            super::super::layers::check(workspace.path(), Path::new("lib.rs"), &mut faults);
        check(spawns.expect("a readable crate"), list, &mut faults);
        faults
    }

    #[test]
    fn a_task_outside_the_supervisor_is_refused_unless_listed() {
        for call in [
            "tokio::spawn(work)",
            "tasks.spawn_on(work, runtime)",
            "thread::Builder::new().spawn(|| work())",
            "futures.map(tokio::spawn)",
            "select! { () = tick => drop(tasks.spawn(work)) }",
        ] {
            let code = format!("fn f() {{ {call}; }}");
            assert_eq!(faults(&code, "").len(), 1, "{call}");
            assert_eq!(faults(&code, "lib.rs 1 one request"), [""; 0], "{call}");
            assert_eq!(faults(&code, "lib.rs 2 one request").len(), 1, "{call}");
        }
    }

    #[test]
    fn children_processes_and_tests_are_allowed() {
        let code = "fn spawn(work: Work) { pintle_supervisor::spawn(work); command.spawn(); }
            #[cfg(test)] mod tests { fn f() { tokio::spawn(work); } }";
        assert_eq!(faults(code, ""), [""; 0]);
        assert_eq!(faults(code, "lib.rs 1 outdated").len(), 1);
    }
}
