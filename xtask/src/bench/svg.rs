//! The elements and the style of the benchmarks' charts.

use std::fmt;

pub(super) const WIDTH: f64 = 900.0;

/// The colours are Okabe and Ito's, which colour-blind readers can tell apart.
const STYLE: &str = "\
text{font:12px system-ui,sans-serif;fill:#24292f}\
.title{font-weight:600;font-size:14px}.value{font-size:9px}.value,.case{text-anchor:middle}\
.row{font-size:13px}.ratio{font-weight:600;font-size:13px;text-anchor:end}\
.ground{fill:#fff}.axis{fill:#8c959f}\
.c0{fill:#0072b2}.c1{fill:#e69f00}.c2{fill:#cc79a7}.c3{fill:#009e73}\
@media(prefers-color-scheme:dark){text{fill:#e6edf3}.ground{fill:#0d1117}.c0{fill:#56b4e9}}";

#[derive(Default)]
pub(super) struct Svg(String);

impl Svg {
    fn add(&mut self, element: fmt::Arguments<'_>) {
        self.0.push_str(&element.to_string());
        self.0.push('\n');
    }

    pub(super) fn text(&mut self, class: &str, x: f64, y: f64, text: &str) {
        self.add(format_args!(
            r#"<text class="{class}" x="{x:.1}" y="{y:.1}">{text}</text>"#
        ));
    }

    pub(super) fn rect(&mut self, class: &str, x: f64, y: f64, width: f64, height: f64) {
        self.add(format_args!(
            r#"<rect class="{class}" x="{x:.1}" y="{y:.1}" width="{width:.1}" height="{height:.1}"/>"#
        ));
    }

    /// The whole image.
    pub(super) fn finish(self, label: &str, height: f64) -> String {
        format!(
            "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {WIDTH} {height}\" role=\"img\" \
             aria-label=\"{label}\">\n<style>{STYLE}</style>\n\
             <rect class=\"ground\" width=\"{WIDTH}\" height=\"{height}\"/>\n{}</svg>\n",
            self.0
        )
    }
}
