//! Arustio's wire and storage formats, and their conversions to the core types.
//!
//! The `.proto` files under `proto/` define the formats. The modules [`common`], [`meta`],
//! [`users`], [`node`], [`raft`] and [`admin`] are generated from them, and [`convert`] converts the messages
//! to and from the types in `arustio-types`. Other crates should use those conversions instead of
//! building messages field by field.
//!
//! A command has the same encoding on the wire and in the Raft log: [`convert::encode_command`].
//! The `storage` feature provides only these encodings; `client` and `server` add gRPC stubs.
//!
//! [`frame`] is the separate protocol that carries block data.
//!
//! This crate contains no business rules. A conversion checks that a value is well formed (a path
//! is valid, a list is within its length limit), but not whether an operation is allowed.
#![forbid(unsafe_code)]

#[cfg(feature = "grpc")]
pub mod codec;
pub mod convert;
#[cfg(feature = "grpc")]
pub mod failure;
pub mod forwarding;
pub mod frame;
#[cfg(any(test, feature = "testing"))]
pub mod fuzz;
#[cfg(feature = "grpc")]
pub mod loader;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

/// Declares a module of generated code that is exempt from the workspace's lints.
#[macro_export]
macro_rules! generated {
    ($(#[$doc:meta])* $visible:vis mod $name:ident { $($code:item)* }) => {
        $(#[$doc])*
        #[allow(
            missing_docs,
            unreachable_pub,
            unused_qualifications,
            clippy::all,
            clippy::allow_attributes_without_reason,
            clippy::clone_on_ref_ptr,
            clippy::large_futures,
            clippy::unwrap_used,
            reason = "generated code"
        )]
        $visible mod $name { $($code)* }
    };
}

/// Declares the module for one protobuf package. Its items are documented by the `.proto` comments.
macro_rules! package {
    ($(#[$doc:meta])* $name:ident) => {
        generated! {
            $(#[$doc])*
            pub mod $name {
                /// The generated code for version 1 of the enclosing protobuf package, currently
                /// its only version.
                pub mod v1 {
                    include!(concat!(env!("OUT_DIR"), "/arustio.", stringify!($name), ".v1.rs"));
                }
            }
        }
    };
}

package!(
    /// Message types shared by several services.
    common
);
package!(
    /// The metadata service: commands, outcomes, queries and responses.
    meta
);
package!(
    /// The user service, which issues access tokens and lists users and grants, and the S3 key
    /// service.
    users
);
package!(
    /// The cluster service, with which servers join and operators rotate the cluster key.
    cluster
);

/// Implements `Debug` without the fields, for messages that hold a secret.
macro_rules! opaque_debug {
    ($($package:ident::$message:ident),*) => {$(
        impl std::fmt::Debug for $package::v1::$message {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($message)).finish_non_exhaustive()
            }
        }
    )*};
}

impl std::fmt::Debug for cluster::v1::join_request::Role {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::MemberAddress(_) => "MemberAddress",
            Self::BlockPublicKey(_) => "BlockPublicKey",
            Self::S3(_) => "S3",
        })
    }
}

opaque_debug!(
    cluster::JoinRequest,
    cluster::MemberCredentials,
    cluster::CreateJoinTokenResponse,
    cluster::UpdateKeysRequest,
    meta::PresignedRead,
    node::IssueBlockTokenResponse,
    node::LoadOrder,
    node::LoadRequest,
    meta::SignedLoadOrder,
    users::NewToken,
    users::CreateS3KeyResponse,
    users::CreateTemporaryS3KeyRequest,
    users::S3KeyResolution
);

package!(
    /// The node service, which receives block node heartbeats.
    node
);
package!(
    /// The Raft service, used between metadata servers.
    raft
);
package!(
    /// The admin service, used by operators to inspect and change the cluster.
    admin
);

impl std::fmt::Debug for meta::v1::ClearSecrets {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "ClearSecrets({} set)", self.values.len())
    }
}

/// Serializes as 32 hexadecimal digits, which is how IDs appear in logs.
impl serde::Serialize for common::v1::Bits128 {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&format_args!("{:032x}", u128::from(*self)))
    }
}
