//! Draws horizontal bar charts as plain SVG.
//!
//! The background is white, so that a chart is also readable on a dark page.

const WIDTH: u32 = 760;
const MARGIN: u32 = 24;
/// The x coordinate at which all bars start. Their labels are to the left of it.
const BAR_START: u32 = 110;
/// The length of the longest bar in a group. It leaves space for the value on its right.
const MAX_BAR_LENGTH: f64 = 520.0;
const BAR_HEIGHT: u32 = 18;

/// One measurement.
#[derive(Debug)]
pub(super) struct Bar<'a> {
    pub(super) label: &'a str,
    pub(super) value: f64,
    /// The value as it is printed, with its unit.
    pub(super) text: &'a str,
}

/// Bars that share a linear scale, which starts at zero. The first bar is highlighted.
#[derive(Debug)]
pub(super) struct BarGroup<'a> {
    pub(super) heading: &'a str,
    pub(super) bars: Vec<Bar<'a>>,
}

/// Returns the SVG document for `groups`, with one line per note below them.
pub(super) fn render(
    title: &str,
    subtitle: &str,
    groups: &[BarGroup<'_>],
    notes: &[String],
) -> String {
    let mut body = text(MARGIN, 36, r#"font-size="20" font-weight="bold""#, title);
    body += &text(MARGIN, 58, r##"fill="#57606a""##, subtitle);
    let mut y = 66;
    for group in groups {
        y += 26;
        body += &text(MARGIN, y, r#"font-weight="bold""#, group.heading);
        y += 9;
        let max = group.bars.iter().map(|bar| bar.value).fold(0.0, f64::max);
        for (index, bar) in group.bars.iter().enumerate() {
            let (color, weight) = match index {
                0 => ("#0969da", r#"font-weight="bold""#),
                _ => ("#afb8c1", r#"font-weight="normal""#),
            };
            let length = MAX_BAR_LENGTH * bar.value / max;
            body += &text(BAR_START - 8, y + 14, r#"text-anchor="end""#, bar.label);
            body += &format!(
                r#"<rect x="{BAR_START}" y="{y}" width="{length:.1}" height="{BAR_HEIGHT}" fill="{color}"/>"#
            );
            body.push('\n');
            body += &text(BAR_START + length as u32 + 8, y + 14, weight, bar.text);
            y += BAR_HEIGHT + 4;
        }
    }
    y += 10;
    for note in notes {
        y += 17;
        body += &text(MARGIN, y, r##"font-size="12" fill="#57606a""##, note);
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
