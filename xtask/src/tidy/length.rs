//! Finds the lines of a file that are not in test-only items.
//!
//! It relies on rustfmt, which ends an item at the indentation of its attributes. Where a string literal looks like
//! such an end, more lines count and not fewer.

pub(super) fn outside_tests(text: &str) -> Vec<&str> {
    let mut lines = text.lines().peekable();
    let mut kept = Vec::new();
    while let Some(line) = lines.next() {
        if line.trim() != "#[cfg(test)]" {
            kept.push(line);
            continue;
        }
        let (depth, mut is_block) = (indentation(line), false);
        let is_within = |line: &&str| line.is_empty() || indentation(line) >= depth;
        while let Some(line) = lines.next_if(is_within) {
            let code = line.split(" // ").next().unwrap_or_default().trim();
            if code.starts_with("//") {
                continue;
            }
            if indentation(line) != depth || (is_block && !code.starts_with('}')) {
                continue;
            }
            if code.ends_with([';', ',', '}']) {
                break;
            }
            is_block |= code.ends_with('{');
        }
    }
    kept
}

fn indentation(line: &str) -> usize {
    line.len() - line.trim_start().len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_item_after_the_attribute_is_left_out() {
        for item in [
            "mod tests;",
            "mod tests; // why",
            "/// Its doc;\n#[path = \"a.rs\"]\nmod tests;",
            "const URL: &str = \"http://a\";",
            "use a::{\n    b,\n};",
            "const A: [u8; 1] = [\n    1,\n];",
            "fn a() {}",
            "fn a<T>(\n    b: T,\n) -> u8\nwhere\n    T: Copy,\n{\n    1\n}",
            "mod tests {\n    fn a() {\n    }\n\n    const B: &str = \"\nc: d,\n\";\n}",
        ] {
            let text = format!("use b;\n#[cfg(test)]\n{item}\nfn c() {{\n}}\n");
            assert_eq!(outside_tests(&text).len(), 3, "{item}");
        }
        let field = "struct A {\n    #[cfg(test)]\n    a: u8,\n    b: u8,\n}";
        assert_eq!(outside_tests(field).len(), 3);
        assert_eq!(outside_tests("#[cfg(not(test))]\nfn a() {}").len(), 2);
    }
}
