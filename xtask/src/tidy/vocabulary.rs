//! The product answers each common question about an object with `pintle_kube_types::access`, and not with a copy.

use std::path::Path;

use super::exceptions::Rule;
use super::length;

pub(super) const RULE: Rule = Rule {
    list: "xtask/src/tidy/vocabulary.txt",
    exempt: &["xtask", "proto/kube-types/src/access"],
    action: "answers a question of pintle_kube_types::access by itself",
    advice: "use that module, or give the reason in",
};

/// What a copy of each question is written with, without white space.
const SIGNS: [&str; 9] = [
    r#"=="Ready"&&"#,
    r#""Succeeded"|"Failed""#,
    r#""Failed"|"Succeeded""#,
    ".controller==Some(true)",
    r#"["controller"]==true"#,
    r#"=="InternalIP""#,
    ".init_containers.iter().flatten().chain(",
    r#".restart_policy.as_deref()==Some("Always")"#,
    r#".pointer("/spec/jobTemplate/spec/template")"#,
];

/// The number of copies in a file, outside its tests.
pub(super) fn count(file: &Path, text: &str) -> usize {
    let mut parts = file.iter();
    if parts.any(|part| part == "tests" || part == "tests.rs") {
        return 0;
    }
    let lines = length::outside_tests(text).into_iter();
    let code: String = lines.flat_map(str::split_whitespace).collect();
    SIGNS.iter().map(|sign| code.matches(sign).count()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_counts_in_the_product_and_not_in_a_test() {
        let copy = "fn a() {\n    matches!(\n        phase,\n        \"Succeeded\"\n            | \"Failed\"\n    )\n}\n";
        assert_eq!(count(Path::new("agent/src/a.rs"), copy), 1);
        assert_eq!(count(Path::new("agent/src/a/tests.rs"), copy), 0);
        let test = format!("#[cfg(test)]\n{copy}");
        assert_eq!(count(Path::new("agent/src/a.rs"), &test), 0);
        assert_eq!(count(Path::new("agent/src/a.rs"), "pod.has_ended()"), 0);
    }
}
