//! `cargo xtask site`: builds the documentation site with mdBook, and checks links with lychee.
//!
//! Pages are read both in the repository and on the site, so both forms are checked. Only the site
//! reveals a link that leaves `docs/`, or one to a page that is missing from `docs/SUMMARY.md`.
//! Links to other hosts are not checked, so that the result depends only on the commit.

use anyhow::{Result, anyhow};

use super::tools;
use crate::shell::Cmd;
use crate::{source, workspace};

pub(crate) fn build() -> Result<()> {
    let root = workspace::root()?;
    let site = workspace::target_dir()?.join("site");
    let mdbook = Cmd::new(tools::mdbook()?).words("build docs --dest-dir");
    mdbook.arg(&site).current_dir(&root).print_and_run()?;

    let paths = source::read_all()?.into_iter().map(|source| source.path);
    Cmd::new(tools::lychee()?)
        .words("--offline --include-fragments --no-progress --no-ignore --extensions md,html")
        // lychee takes this example in the CLI's help for a link.
        .words("--exclude ^file:///DIRECTORY")
        .arg(&site)
        .args(paths.filter(|path| path.ends_with(".md")))
        .current_dir(&root)
        .run()
        .map_err(|_| anyhow!("the link check failed"))?;
    println!("site: open {}", site.join("index.html").display());
    Ok(())
}
