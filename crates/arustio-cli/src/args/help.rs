//! The parts of the help that are built from tables: examples, groups of subcommands and lists of
//! options.
//!
//! The error messages and `docs/reference/mount-options.md` use the same tables.

use clap::Command;

/// The sections of `fs --help`, as pairs of a heading and the names of its subcommands.
pub(super) const FS_GROUPS: [(&str, &str); 7] = [
    (
        "Browse and read",
        "ls stat find du count test cat head tail checksum",
    ),
    ("Copy", "cp mirror copy-from-local copy-to-local"),
    ("Change files", "mkdir touch mv rm chmod chown"),
    ("Control the cache", "load free pin unpin pins"),
    ("Manage stores", "mount update-mount unmount list sync"),
    ("Configure paths", "set-conf get-conf"),
    ("Diagnose", "explain location pending locks"),
];

/// The `-o` options of `fuse mount`, as pairs of syntax and description. The command rejects an
/// option that is neither in this table nor ignored.
pub const FUSE_OPTIONS: [(&str, &str); 21] = [
    ("ro", "Rejects all changes. Same as `--read-only`."),
    ("noexec", "Prevents the execution of files."),
    (
        "sync",
        "Publishes a file at every write, which uploads it each time.",
    ),
    (
        "allow_other",
        "Allows access by other users, including root. Non-root users need the line \
      `user_allow_other` in `/etc/fuse.conf`.",
    ),
    (
        "uid=N",
        "The default owner, normally the mounting user. Same as `--uid`.",
    ),
    (
        "gid=N",
        "The default group, normally that of the mounting user. Same as `--gid`.",
    ),
    (
        "umask=OCTAL",
        "Permission bits to hide from every file, such as 022. Same as `--umask`.",
    ),
    (
        "shared_group=N",
        "Shows every file with this group, which gets the owner's access unless the file is \
      private. The CSI driver sets it to a pod's `fsGroup`.",
    ),
    (
        "writable_root",
        "Shows the mounted directory with the mode 777, unless it is private. The CSI driver \
      sets it.",
    ),
    (
        "server=HOST:PORT",
        "The metadata server. Separate several with `+`. Overrides `--server`.",
    ),
    (
        "token=@FILE",
        "A file with an access token, an OIDC token or a server's local token, such as \
      `/run/user/1000/arustio/127.0.0.1:7411.token` when root mounts from `/etc/fstab`. \
      It is read again when it changes. Same as `--token-file`.",
    ),
    (
        "timeout=DURATION",
        "How long a call may make no progress, across all its retries, before it fails with \
      `EIO`. A wait for a lock has no timeout. Default: 1m.",
    ),
    (
        "cache_dir=DIR",
        "The directory for staging files, the read cache and the log. Several mounts can \
      share it. Default: `$XDG_CACHE_HOME/arustio` or `~/.cache/arustio`.",
    ),
    (
        "cache_size=SIZE",
        "The size limit of this mount's files in the cache directory, at least 4MiB. \
      Default: 80% of the free space.",
    ),
    (
        "cache_reads",
        "Copies files over 1 MiB that are read completely to the cache directory. Use it on \
      a host without a block node.",
    ),
    (
        "passthrough=yes|no",
        "Lets the kernel read cached files directly: all of them, or none. Default: only \
      files that this mount cannot modify.",
    ),
    (
        "metrics_address=HOST:PORT",
        "Serves the mount's Prometheus metrics on this address. Same as `--metrics-address`.",
    ),
    (
        "slow_threshold=DURATION",
        "Logs operations that take this long, with a breakdown of their time. Same as \
      `--slow-threshold`. Default: 5s.",
    ),
    (
        REMOUNT_OPTION,
        "Lets `mount(8)` replace the process of a running mount, as `arustio fuse mount` does.",
    ),
    (MKDIR_OPTION, "Creates the mount point if it is missing."),
    (
        UNMOUNT_OPTION,
        "Unmounts at SIGTERM, which exposes the local directory. By default, the mount point \
      fails all requests until it is mounted again.",
    ),
];

/// The `mount(8)` option that requests creation of the mount point.
pub(crate) const MKDIR_OPTION: &str = "X-mount.mkdir";
/// The `mount(8)` option that requests the replacement of a running mount.
pub(crate) const REMOUNT_OPTION: &str = "remount";
/// The FUSE option that makes SIGTERM unmount the directory.
pub(crate) const UNMOUNT_OPTION: &str = "unmount_on_stop";

/// The `mount(8)` options that are accepted and ignored, because they do not apply or are always in
/// effect. A mount never has devices, set-user-ID programs or access times.
pub const IGNORED_OPTIONS: &str = "defaults rw auto noauto user users nouser owner group nofail \
    _netdev comment dev nodev suid nosuid exec async dirsync atime noatime diratime nodiratime \
    relatime norelatime strictatime nostrictatime lazytime nolazytime iversion noiversion nomand \
    silent loud default_permissions";

/// The settings of `fs set-conf`, as pairs of key and description.
pub const PATH_SETTINGS: [(&str, &str); 8] = [
    (
        "append.delay",
        "How long a FUSE mount may buffer appended data after `close` has returned, such \
      as 5s. With 0, `close` publishes the data.",
    ),
    (
        "block.size",
        "The size of the blocks into which files are split for caching: a power of two \
      from 64KiB to 256MiB.",
    ),
    (
        "cache.prefetch",
        "Whether the cluster loads the rest of a directory once a job has read 5% of it: \
      `true` or `false`.",
    ),
    (
        "cache.quota",
        "How much of the cache a mount may use, such as 100GiB. Only an administrator can set \
      it, and only on a mount point.",
    ),
    (
        "cache.replicas",
        "How many block nodes cache each block, from 1 to 8. Readers spread over them.",
    ),
    (
        "names.ttl",
        "How long FUSE mounts and libraries may use a file's entry without the metadata \
      service, such as 1h. Use it for data that rarely changes.",
    ),
    (
        "sync.interval",
        "How long cached listings and lookups are trusted: a duration, or `never`. Unless it is \
      set, each one checks the store, except for files in bulk use. 0 checks those too.",
    ),
    (
        "write.type",
        "Where written data goes: `CACHE_THROUGH` (store and cache) or `THROUGH` (store \
      only). `ASYNC_THROUGH` is like `CACHE_THROUGH`, but a FUSE rename or `fs mv` moves its \
      objects in the background; set it only where no other program writes the bucket.",
    ),
];

/// Formats command lines as the last section of a command's help.
pub(super) fn examples(lines: &[&str]) -> String {
    format!("Examples:\n  {}", lines.join("\n  "))
}

/// Returns the help template that lists the subcommands of `fs` by task. clap has only one heading
/// for all subcommands, so each group is rendered as the help of a separate command.
pub(super) fn fs_template(fs: &Command) -> String {
    let summary = |name: &'static str| {
        let about = fs.find_subcommand(name)?.get_about()?;
        Some(Command::new(name).about(about.clone()))
    };
    let groups = FS_GROUPS.map(|(heading, names)| {
        let help = Command::new("fs")
            .subcommands(names.split(' ').filter_map(summary))
            .subcommand_help_heading(heading)
            .disable_help_flag(true)
            .disable_help_subcommand(true)
            .help_template("{all-args}")
            .render_help();
        help.ansi().to_string()
    });
    let groups = groups.join("\n");
    let style = fs.get_styles().get_header();
    format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{groups}\n{style}Options:{style:#}\n{{options}}"
    )
}

/// Returns the long help of `-o` for `fuse mount`.
pub(super) fn fuse_options() -> String {
    list("Mount options, separated by commas", FUSE_OPTIONS)
}

/// Returns the long help of the settings argument of `fs set-conf`.
pub(super) fn path_settings() -> String {
    list("Settings to apply, each as key=value", PATH_SETTINGS)
}

fn list(title: &str, items: impl IntoIterator<Item = (&'static str, &'static str)>) -> String {
    let items = items.into_iter();
    let lines: Vec<_> = items
        .map(|(key, text)| format!("- {key}: {text}"))
        .collect();
    format!("{title}:\n{}", lines.join("\n"))
}
