//! Validates volume attributes and capabilities.
//!
//! Any user who can create a pod writes the attributes of an inline volume. They therefore select
//! only a directory of the namespace and the owner to show, and everything else is rejected.

use std::collections::BTreeMap;

use arustio_types::FsPath;
use serde::{Deserialize, Serialize};
use tonic::Status;

use crate::proto::VolumeCapability;
use crate::proto::volume_capability::access_mode::Mode;
use crate::status::invalid;

/// The prefixes of the keys that kubelet and csi-provisioner add.
const KUBERNETES_PREFIXES: [&str; 2] = ["csi.storage.k8s.io/", "storage.kubernetes.io/"];

/// The attributes of a volume, or the parameters of a storage class.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct VolumeAttributes {
    pub(crate) path: FsPath,
    pub(crate) uid: Option<u32>,
    pub(crate) gid: Option<u32>,
}

impl VolumeAttributes {
    /// Parses the attributes. An error never contains the value of an unknown key, which could be a
    /// misplaced secret.
    pub(crate) fn parse(attributes: &BTreeMap<String, String>) -> Result<Self, Status> {
        let mut path = None;
        let mut uid = None;
        let mut gid = None;
        for (key, value) in attributes {
            let reject = |why: String| invalid(format!("invalid volume attribute `{key}`: {why}"));
            match key.as_str() {
                "path" => path = Some(FsPath::new(value).map_err(|e| reject(e.to_string()))?),
                "uid" => uid = Some(parse_id(value).map_err(reject)?),
                "gid" => gid = Some(parse_id(value).map_err(reject)?),
                _ if KUBERNETES_PREFIXES.iter().any(|p| key.starts_with(p)) => {}
                _ => {
                    return Err(invalid(format!(
                        "unknown volume attribute `{key}`; the attributes are path, uid and gid"
                    )));
                }
            }
        }
        let missing = "the volume attribute `path` is missing; set it to a directory in Arustio, \
                       such as /data";
        let path = path.ok_or_else(|| invalid(missing))?;
        Ok(Self { path, uid, gid })
    }

    /// Returns the map that [`parse`](Self::parse) converts to these attributes.
    pub(crate) fn to_map(&self) -> BTreeMap<String, String> {
        let mut map = BTreeMap::from([("path".to_owned(), self.path.to_string())]);
        map.extend(self.uid.map(|uid| ("uid".to_owned(), uid.to_string())));
        map.extend(self.gid.map(|gid| ("gid".to_owned(), gid.to_string())));
        map
    }
}

/// Everything about a FUSE mount that a user can choose.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MountOptions {
    pub(crate) path: String,
    pub(crate) uid: u32,
    pub(crate) gid: u32,
    /// The pod's `fsGroup`.
    pub(crate) fs_group: Option<u32>,
    pub(crate) read_only: bool,
}

impl MountOptions {
    /// Combines the parts of a publish request. The pod's `fsGroup` is the default for `gid`.
    pub(crate) fn new(
        attributes: &VolumeAttributes,
        capability: &VolumeCapability,
        read_only: bool,
    ) -> Result<Self, Status> {
        let read_only = check_capability(capability)? || read_only;
        let mount = capability.mount.as_ref();
        let fs_group = mount.and_then(|mount| parse_id(&mount.volume_mount_group).ok());
        Ok(Self {
            path: attributes.path.to_string(),
            uid: attributes.uid.unwrap_or(0),
            gid: attributes.gid.or(fs_group).unwrap_or(0),
            fs_group,
            read_only,
        })
    }

    /// Returns the arguments of `arustio fuse mount` that select owners and modes.
    pub(crate) fn fuse_arguments(&self) -> Vec<String> {
        let mut arguments = vec![
            format!("--uid={}", self.uid),
            format!("--gid={}", self.gid),
            // Kubelet creates a `subPath` as root, with the mode of the volume's directory.
            "-owritable_root".to_owned(),
        ];
        arguments.extend(self.fs_group.map(|gid| format!("-oshared_group={gid}")));
        arguments
    }
}

/// Checks that the driver supports `capability`, and returns whether it is read-only.
pub(crate) fn check_capability(capability: &VolumeCapability) -> Result<bool, Status> {
    let Some(mount) = &capability.mount else {
        return Err(invalid(
            "block volumes are not supported; set `volumeMode: Filesystem`",
        ));
    };
    if mount.mount_flags.iter().any(|flag| flag != "ro") {
        return Err(invalid(
            "the only supported mount option is `ro`; remove the others from `mountOptions`",
        ));
    }
    let mode = capability.access_mode.as_ref().map(|access| access.mode());
    let is_reader = matches!(
        mode,
        Some(Mode::SingleNodeReaderOnly | Mode::MultiNodeReaderOnly)
    );
    Ok(is_reader || !mount.mount_flags.is_empty())
}

fn parse_id(text: &str) -> Result<u32, String> {
    // The kernel reserves the highest ID.
    let id = text.parse().ok().filter(|id| *id != u32::MAX);
    id.ok_or_else(|| "expected a numeric ID, such as \"1000\"".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::volume_capability::{AccessMode, MountVolume};

    fn parse(pairs: &[(&str, &str)]) -> Result<VolumeAttributes, Status> {
        let pairs = pairs.iter().map(|(k, v)| (k.to_string(), v.to_string()));
        VolumeAttributes::parse(&pairs.collect())
    }

    fn capability(mode: Mode, flags: &[&str]) -> VolumeCapability {
        VolumeCapability {
            mount: Some(MountVolume {
                mount_flags: flags.iter().map(|flag| flag.to_string()).collect(),
                volume_mount_group: "2000".to_owned(),
            }),
            access_mode: Some(AccessMode { mode: mode.into() }),
        }
    }

    #[test]
    fn attributes_select_only_a_path_and_an_owner() {
        for (key, value) in [
            ("server", "hush:7411"),
            ("token", "hush"),
            ("cache_dir", "/hush"),
            ("path", "/data/../etc"),
            ("path", "data"),
            ("path", "--help"),
            ("uid", "0,cache_dir=/hush"),
            ("uid", "4294967295"),
            ("gid", "-1"),
        ] {
            let error = parse(&[("path", "/data"), (key, value)]).unwrap_err();
            assert!(error.message().contains(&format!("`{key}`")), "{error}");
            assert!(!error.message().contains("hush"), "{error}");
        }
        assert!(parse(&[]).unwrap_err().message().contains("is missing"));
        let pod = ("csi.storage.k8s.io/pod.name", "a");
        let valid = parse(&[("path", "/data/"), ("uid", "7"), pod]).unwrap();
        assert_eq!(valid, parse(&[("path", "/data"), ("uid", "7")]).unwrap());
        assert_eq!(VolumeAttributes::parse(&valid.to_map()).unwrap(), valid);
    }

    #[test]
    fn the_fs_group_shares_the_files_even_if_the_volume_has_another_group() {
        let attributes = parse(&[("path", "/data"), ("gid", "7")]).unwrap();
        let mut capability = capability(Mode::MultiNodeMultiWriter, &[]);
        let arguments = |capability: &VolumeCapability| {
            let options = MountOptions::new(&attributes, capability, false);
            options.unwrap().fuse_arguments().join(" ")
        };
        let plain = "--uid=0 --gid=7 -owritable_root";
        let shared = format!("{plain} -oshared_group=2000");
        assert_eq!(arguments(&capability), shared);
        capability.mount = Some(MountVolume::default());
        assert_eq!(arguments(&capability), plain);
    }

    #[test]
    fn the_only_mount_option_is_read_only() {
        let attributes = parse(&[("path", "/data")]).unwrap();
        let options = |mode, flags: &[&str], read_only| {
            MountOptions::new(&attributes, &capability(mode, flags), read_only)
        };
        let writer = Mode::MultiNodeMultiWriter;
        let plain = options(writer, &[], false).unwrap();
        assert_eq!((plain.uid, plain.gid, plain.read_only), (0, 2000, false));
        assert!(options(writer, &[], true).unwrap().read_only);
        assert!(options(writer, &["ro"], false).unwrap().read_only);
        let reader = options(Mode::MultiNodeReaderOnly, &[], false);
        assert!(reader.unwrap().read_only);
        for flag in ["suid", "dev", "ro,suid"] {
            options(writer, &[flag], true).unwrap_err();
        }
        check_capability(&VolumeCapability::default()).unwrap_err();
    }
}
