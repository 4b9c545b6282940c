//! Draws horizontal bar charts as plain SVG.
//!
//! The background is white, so that a chart is also readable on a dark page.

const WIDTH: u32 = 760;
const MARGIN: u32 = 24;
/// The x coordinate at which all bars start. Their labels are to the left of it.
const BAR_START: u32 = 110;
/// The length of the longest bar. It leaves space for the value on its right.
const MAX_BAR_LENGTH: f64 = 470.0;
const BAR_HEIGHT: u32 = 18;

/// One measurement.
#[derive(Debug)]
pub(super) struct Bar {
    pub(super) label: String,
    pub(super) value: f64,
    /// The value as it is printed, with its unit.
    pub(super) text: String,
}

/// Returns the SVG document for `bars`, which share a linear scale that starts at zero. The first
/// bar is the baseline.
pub(super) fn render(title: &str, subtitle: &str, bars: &[Bar]) -> String {
    let mut body = text(MARGIN, 36, r#"font-size="20" font-weight="bold""#, title);
    body += &text(MARGIN, 58, r##"fill="#57606a""##, subtitle);
    let mut y = 74;
    let max = bars.iter().map(|bar| bar.value).fold(0.0, f64::max);
    for (index, bar) in bars.iter().enumerate() {
        let color = if index == 0 { "#afb8c1" } else { "#0969da" };
        let length = MAX_BAR_LENGTH * bar.value / max;
        body += &text(BAR_START - 8, y + 14, r#"text-anchor="end""#, &bar.label);
        body += &format!(
            r#"<rect x="{BAR_START}" y="{y}" width="{length:.1}" height="{BAR_HEIGHT}" fill="{color}"/>"#
        );
        body.push('\n');
        let end = BAR_START + length as u32;
        body += &text(end + 8, y + 14, r#"text-anchor="start""#, &bar.text);
        y += BAR_HEIGHT + 6;
    }
    let height = y + 18;
    let title = escape(title);
    format!(
        r##"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}" role="img" font-family="Helvetica, Arial, sans-serif" font-size="14" fill="#1f2328">
<title>{title}</title>
<rect width="100%" height="100%" fill="white"/>
{body}</svg>
"##
    )
}

fn text(x: u32, y: u32, attributes: &str, content: &str) -> String {
    format!(
        "<text x=\"{x}\" y=\"{y}\" {attributes}>{}</text>\n",
        escape(content)
    )
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bars_are_labeled_and_proportional_to_their_values() {
        let bars = [1.0, 2.0].map(|value| Bar {
            label: "store".to_owned(),
            value,
            text: format!("{value} s"),
        });
        let svg = render("Reads & writes", "", &bars);
        for expected in [
            r#"width="235.0""#,
            r#"width="470.0""#,
            ">store<",
            ">2 s<",
            "&amp;",
        ] {
            assert!(svg.contains(expected), "{expected} is not in {svg}");
        }
    }
}
