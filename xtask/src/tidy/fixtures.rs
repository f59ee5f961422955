//! Tests, chaos and benchmarks start and join their nodes with the cluster builder of `tests/lab`.

use std::path::Path;

use super::exceptions::Rule;

pub(super) const RULE: Rule = Rule {
    list: "xtask/src/tidy/fixtures.txt",
    exempt: &["tests/lab", "xtask/src/tidy"],
    action: "starts or joins a node by itself",
    advice: "use pintle_lab::Cluster, or give the reason in",
};

/// The number of places in a test or task that build the command line of a daemon.
pub(super) fn count(file: &Path, text: &str) -> usize {
    if !file.starts_with("tests") && !file.starts_with("xtask") {
        return 0;
    }
    let lines = text.lines().filter(|it| !it.trim_start().starts_with("//"));
    let code: String = lines.flat_map(str::split_whitespace).collect();
    let mut signs =
        Vec::from([".daemon(", ".daemon_command(", ".invite(", "\"--join"].map(String::from));
    for call in [".arg(", ".args([", ".command(&[", ".pintle(&["] {
        signs.extend(["up", "server", "agent"].map(|verb| format!("{call}\"{verb}\"")));
    }
    signs.iter().map(|it| code.matches(it).count()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(file: &str, code: &str, list: &str) -> usize {
        let mut faults = Vec::new();
        let counts = [(file.into(), count(Path::new(file), code))];
        RULE.check(counts.into(), list, &mut faults);
        faults.len()
    }

    #[test]
    fn a_private_fixture_needs_a_reason_that_still_applies() {
        let listed = "tests/a.rs 1 tests the flag";
        for code in [
            r#"instance.daemon(&["up"], config)"#,
            "server.invite(&mut daemon, role, address)",
            r#"command.args(["--join", address])"#,
            "Command::new(binary).args([\n    \"server\",\n])",
        ] {
            assert_eq!(faults("xtask/src/a.rs", code, ""), 1, "{code}");
            assert_eq!(faults("tests/lab/src/a.rs", code, ""), 0, "{code}");
            assert_eq!(faults("tests/a.rs", code, listed), 0, "{code}");
            assert_eq!(faults("tests/a.rs", &code.repeat(2), listed), 1, "{code}");
            assert_ne!(faults("tests/a.rs", code, "tests/a.rs 1 "), 0, "{code}");
        }
        let built = "Cluster::builder(binary).servers(3).start()";
        assert_eq!(faults("tests/a.rs", built, ""), 0);
        assert_eq!(faults("tests/a.rs", built, listed), 1);
    }
}
