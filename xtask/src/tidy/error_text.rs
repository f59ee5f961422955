//! The product does not decide by the text of its own errors, which anyone may reword and users can often influence.
//!
//! A program cannot tell whose text a string holds. So it refuses each search for a phrase, and each search in or
//! comparison of what is named like an error, unless the list of [`RULE`] says whose text that is.

use proc_macro2::{Spacing, TokenTree};

use super::exceptions::Rule;

pub(super) const RULE: Rule = Rule {
    list: "xtask/src/tidy/error_text.txt",
    exempt: &["tests"],
    action: "decides by text",
    advice: "use an error's type, reason or cause, or pintle-reason where only text can travel, and list the text of other programs in",
};

const SEARCHES: &str = "contains starts_with ends_with strip_prefix strip_suffix split_once rsplit_once find rfind matches";
/// Variables, fields and functions that yield the text of an error.
const TEXTS: &str = "error err message msg failure cause problem why detail stderr root_cause to_string to_lowercase";

/// Whether the last token of `head` searches or compares such a text.
pub(super) fn is_decision(head: &[TokenTree], tail: &[TokenTree]) -> bool {
    match (head, tail) {
        ([receiver @ .., TokenTree::Punct(dot), method], [TokenTree::Group(pattern), ..])
            if dot.as_char() == '.' && is_one_of(method, SEARCHES) =>
        {
            let pattern = pattern.stream().to_string();
            // Closures and characters are not wording.
            !pattern.starts_with(['|', '\'', '[']) && (has_phrase(&pattern) || is_text(receiver))
        }
        ([left @ .., TokenTree::Punct(first), TokenTree::Punct(second)], [right, rest @ ..])
            if matches!(
                (first.as_char(), first.spacing(), second.as_char()),
                ('=' | '!', Spacing::Joint, '=')
            ) =>
        {
            let right = match rest {
                [TokenTree::Group(inner), ..] if is_one_of(right, "Some") => {
                    inner.stream().to_string()
                }
                _ => right.to_string(),
            };
            let is_constant = right.chars().all(|it| it.is_ascii_uppercase() || it == '_');
            has_phrase(&right) || ((is_constant || right.starts_with('"')) && is_text(left))
        }
        _ => false,
    }
}

fn is_one_of(token: &TokenTree, names: &str) -> bool {
    matches!(token, TokenTree::Ident(name) if names.split(' ').any(|it| name == it))
}

/// Whether a string literal in `code` has two words in a row.
fn has_phrase(code: &str) -> bool {
    let mut literals = code.split('"').skip(1).step_by(2);
    let is_gap = |it: &[u8]| matches!(it, [b'a'..=b'z', b' ', b'a'..=b'z']);
    literals.any(|it| it.as_bytes().windows(3).any(is_gap))
}

/// Whether the chain of fields and calls at the end of `tokens` yields one of [`TEXTS`].
fn is_text(tokens: &[TokenTree]) -> bool {
    const VIEWS: &str = "as_str as_ref as_deref trim unwrap_or_default";
    match tokens {
        [.., name] if is_one_of(name, TEXTS) => true,
        [.., TokenTree::Group(index)] if index.to_string() == r#"["message"]"# => true,
        [.., name, TokenTree::Group(_)] if is_one_of(name, "chain") => true,
        [before @ .., _, name] if is_one_of(name, VIEWS) => is_text(before),
        [before @ .., TokenTree::Group(_)] => is_text(before),
        [before @ .., TokenTree::Punct(mark)] => mark.as_char() == '?' && is_text(before),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::super::layers::Found;
    use super::*;

    #[test]
    fn a_decision_by_text_is_refused() {
        for (code, expected) in [
            ("FULL.iter().any(|it| text.to_lowercase().contains(it))", 1),
            (
                r#"matches!(e, Node(text) if text.contains("no progress"))"#,
                1,
            ),
            (r#"status.message.starts_with("quota")"#, 1),
            (r#"status["message"].as_str()?.contains("quota")"#, 1),
            ("chain(&e).contains(FULL)", 1),
            ("e.to_string() == FULL", 1),
            (r#"it.as_deref() != Some("is not set")"#, 1),
            ("error.kind() == ErrorKind::NotFound", 0),
            (r#"event.reason == "Failed""#, 0),
            ("reason::NO_SECRET.is_in(message)", 0),
            ("message.contains('.') || names.contains(name)", 0),
            (r#"#[cfg(test)] fn g() { error.contains("full") }"#, 0),
        ] {
            let (found, mut faults) = (Found::of(&format!("fn f() {{ {code} }}")), Vec::new());
            RULE.check(found.text_decisions, "", &mut faults);
            assert_eq!(faults.len(), expected, "{code}");
        }
    }
}
