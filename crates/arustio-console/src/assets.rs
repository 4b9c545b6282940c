//! The files of the user interface. They contain no data of the cluster, so they need no login.

const HTML: &str = "text/html; charset=utf-8";
const CSS: &str = "text/css; charset=utf-8";
const JAVASCRIPT: &str = "text/javascript; charset=utf-8";
const SVG: &str = "image/svg+xml";

/// Returns the content type and the text of the file at `/console/NAME`.
pub(crate) fn find(name: &str) -> Option<(&'static str, &'static str)> {
    Some(match name {
        "" => (HTML, include_str!("assets/index.html")),
        "style.css" => (CSS, include_str!("assets/style.css")),
        "logo.svg" => (SVG, include_str!("assets/logo.svg")),
        "api.js" => (JAVASCRIPT, include_str!("assets/api.js")),
        "chart.js" => (JAVASCRIPT, include_str!("assets/chart.js")),
        "cluster.js" => (JAVASCRIPT, include_str!("assets/cluster.js")),
        "files.js" => (JAVASCRIPT, include_str!("assets/files.js")),
        "format.js" => (JAVASCRIPT, include_str!("assets/format.js")),
        "main.js" => (JAVASCRIPT, include_str!("assets/main.js")),
        "widgets.js" => (JAVASCRIPT, include_str!("assets/widgets.js")),
        _ => return None,
    })
}
