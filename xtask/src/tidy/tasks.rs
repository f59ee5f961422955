//! Only the supervisor starts long-lived tasks and threads.
//!
//! A program cannot tell how long a task lives. So each other `spawn` in the product must be in the list of [`RULE`], which says what
//! bounds the task, or what notices its panic.

use proc_macro2::TokenTree;

use super::exceptions::Rule;

pub(super) const RULE: Rule = Rule {
    list: "xtask/src/tidy/unsupervised.txt",
    exempt: &["proto/supervisor", "tests"],
    action: "spawns",
    advice: "make a long-lived task a component of pintle_supervisor, and list any other in",
};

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

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(code: &str, list: &str) -> Vec<String> {
        let mut faults = Vec::new();
        RULE.check(
            super::super::layers::Found::of(code).spawns,
            list,
            &mut faults,
        );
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
