//! The reference of store options, path settings and FUSE options.

use std::collections::BTreeMap;

use arustio_cli::args::help::{FUSE_OPTIONS, IGNORED_OPTIONS, PATH_SETTINGS};
use arustio_types::meta::setting::PathConf;
use arustio_ufs::config::mount_options;
use arustio_ufs::uri::Scheme;

use crate::reference::page::{Page, code_list};

#[test]
fn mount_options_page_is_up_to_date() {
    let mut page = Page::new("Mount options");
    page.block("## Store options");
    page.block(
        "Pass these to `arustio fs mount` or `arustio fs update-mount` as `-o key=value`. \
         `key=@FILE` reads the value from a file and `key=env:NAME` from the environment, which \
         keeps a secret out of the process list. A mount cannot select an AWS profile or role: each \
         client does that in [`ufs.environment`](client-settings.md#ufs).",
    );
    for (title, scheme) in [
        ("S3 and S3-compatible stores (`s3://`)", Scheme::S3),
        ("Azure Blob Storage (`az://`)", Scheme::Azure),
        ("Google Cloud Storage (`gs://`)", Scheme::Gcs),
        ("Hugging Face (`hf://`)", Scheme::HuggingFace),
        ("Local directories (`file://`)", Scheme::File),
        ("Memory (`mem://`)", Scheme::Mem),
    ] {
        page.block(format!("### {title}"));
        let rows = mount_options(scheme).map(|option| {
            [
                code_list([option.key]),
                option.description.to_owned(),
                code_list(option.aliases),
            ]
        });
        page.table(["Option", "Description", "Aliases"], rows);
    }

    page.block("## Path settings");
    page.block(
        "Set these with `arustio fs set-conf PATH key=value`, and show them with `arustio fs \
         get-conf PATH`. Everything under the path inherits them.",
    );
    let defaults = path_defaults();
    let rows = PATH_SETTINGS.map(|(key, text)| {
        [
            code_list([key]),
            code_list([&defaults[key]]),
            text.to_owned(),
        ]
    });
    page.table(["Setting", "Default", "Description"], rows);

    page.block("## FUSE options");
    page.block(
        "Pass these to `arustio fuse mount` with `-o`, separated by commas, or put them in \
         `/etc/fstab`. [Mounting with FUSE](../guides/mount.md) explains the cache directory and \
         passthrough.",
    );
    let rows = FUSE_OPTIONS.map(|(syntax, text)| [code_list([syntax]), text.to_owned()]);
    page.table(["Option", "Description"], rows);
    page.block(format!(
        "These options of `mount(8)` are accepted and ignored: {}, and any that starts with `x-`.",
        code_list(IGNORED_OPTIONS.split(' '))
    ));
    page.check("mount-options.md");
}

fn path_defaults() -> BTreeMap<&'static str, String> {
    let defaults = PathConf::default().with_defaults();
    let others = ["cache.quota", "cache.replicas"].map(|key| (key, "none".to_owned()));
    defaults.entries().into_iter().chain(others).collect()
}
