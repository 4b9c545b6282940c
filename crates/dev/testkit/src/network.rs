//! Network namespaces that give each process of a cluster its own IP address, as if it ran on its
//! own machine.
//!
//! There is one bridge on the host, one namespace per process, and a veth pair that connects each
//! namespace to the bridge. The host and all processes reach each other over the bridge, and no
//! traffic leaves the machine. The addresses come from the range reserved for benchmarking
//! (198.18.0.0/15). The bridge's name contains the number of its /24 subnet, so creating the bridge
//! reserves the subnet and two clusters never share one.
//!
//! Requires root and the `ip` command. Everything that is created is listed in the cluster's record
//! and removed with the cluster. A namespace that already exists is reused.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use serde::{Deserialize, Serialize};

/// Number of /24 subnets to try when searching for an unused one.
const SUBNET_COUNT: u8 = 250;
/// Last octet of the host's address on the bridge. The processes get higher addresses.
const HOST_OCTET: u8 = 1;
const FIRST_MEMBER_OCTET: u8 = 11;
/// Maximum number of namespaces on one bridge. This exceeds the node limit of a cluster.
const MAX_NAMESPACES: usize = 200;

/// A network bridge and the namespaces connected to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    /// The subnet number: the third octet of every address, and part of every device and namespace
    /// name.
    part: u8,
    /// Names of the processes that have a namespace, in address order.
    members: Vec<String>,
}

impl Network {
    /// Creates a bridge on an unused subnet.
    ///
    /// # Errors
    /// Fails without root, without the `ip` command, or if all subnets are in use.
    pub fn create() -> Result<Self> {
        ensure!(
            rustix::process::geteuid().is_root(),
            "network namespaces require root (CAP_NET_ADMIN); omit --netns to run everything on \
             loopback"
        );
        for part in 0..SUBNET_COUNT {
            let network = Self {
                part,
                members: Vec::new(),
            };
            let bridge = network.bridge();
            match ip(&["link", "add", "name", &bridge, "type", "bridge"]) {
                Ok(()) => return network.configure_or_remove(),
                Err(error) if error.to_string().contains("File exists") => {}
                Err(error) => return Err(error.context("cannot create a bridge for --netns")),
            }
        }
        bail!(
            "all {SUBNET_COUNT} subnets for --netns are in use; list them with: ip link show \
               type bridge"
        )
    }

    fn configure_or_remove(self) -> Result<Self> {
        let configured = self.configure_bridge();
        if configured.is_err() {
            self.remove();
        }
        configured.map(|()| self)
    }

    fn configure_bridge(&self) -> Result<()> {
        let bridge = self.bridge();
        let address = format!("{}/24", self.address(HOST_OCTET));
        ip(&["address", "add", &address, "dev", &bridge])?;
        // By default, a bridge takes the lowest MAC address of its ports, so a new member could
        // invalidate the ARP caches of the others.
        let mac = format!("02:00:00:00:{:02x}:01", self.part);
        ip(&["link", "set", &bridge, "address", &mac, "up"])
    }

    /// Returns the network namespace and IP address of the process `name`, and creates them on
    /// first use.
    ///
    /// # Errors
    /// Fails if the namespace cannot be created.
    pub fn member(&mut self, name: &str) -> Result<(String, IpAddr)> {
        let index = match self.members.iter().position(|member| member == name) {
            Some(index) => index,
            None => {
                ensure!(
                    self.members.len() < MAX_NAMESPACES,
                    "cannot create more than {MAX_NAMESPACES} namespaces"
                );
                self.members.push(name.to_owned());
                let index = self.members.len() - 1;
                self.connect(index)?;
                index
            }
        };
        Ok((self.namespace(index), self.address_of(index)))
    }

    /// Returns the bridge's interface to the member `name`. The member's end of it is `eth0`.
    pub fn bridge_port(&self, name: &str) -> Option<String> {
        let index = self.members.iter().position(|member| member == name)?;
        Some(self.interface(index))
    }

    /// Recreates the bridge and the namespaces after [`remove`](Self::remove), with the same
    /// addresses.
    ///
    /// # Errors
    /// Fails if another cluster now uses the subnet.
    pub fn restore(&self) -> Result<()> {
        let bridge = self.bridge();
        let created = ip(&["link", "add", "name", &bridge, "type", "bridge"]);
        created.with_context(|| {
            format!("the subnet of this cluster ({bridge}) is now used by another cluster")
        })?;
        self.configure_bridge()?;
        (0..self.members.len()).try_for_each(|index| self.connect(index))
    }

    fn connect(&self, index: usize) -> Result<()> {
        let namespace = self.namespace(index);
        let host_interface = self.interface(index);
        let address = format!("{}/24", self.address_of(index));
        ip(&["netns", "add", &namespace])?;
        ip(&[
            "link",
            "add",
            &host_interface,
            "type",
            "veth",
            "peer",
            "name",
            "eth0",
            "netns",
            &namespace,
        ])?;
        ip(&[
            "link",
            "set",
            &host_interface,
            "master",
            &self.bridge(),
            "up",
        ])?;
        ip(&["-n", &namespace, "address", "add", &address, "dev", "eth0"])?;
        ip(&["-n", &namespace, "link", "set", "eth0", "up"])?;
        ip(&["-n", &namespace, "link", "set", "lo", "up"])
    }

    /// Deletes the bridge and all namespaces, ignoring those that no longer exist.
    pub fn remove(&self) {
        for index in 0..self.members.len() {
            // Delete the veth explicitly, because the kernel removes it only some time after its
            // namespace.
            let _ = ip(&["link", "delete", &self.interface(index)]);
            let _ = ip(&["netns", "delete", &self.namespace(index)]);
        }
        let _ = ip(&["link", "delete", &self.bridge()]);
    }

    fn bridge(&self) -> String {
        format!("arustio{}", self.part)
    }

    fn namespace(&self, index: usize) -> String {
        format!("{}-{}", self.bridge(), self.members[index])
    }

    /// Returns the name of the bridge-side interface of a member's veth pair.
    fn interface(&self, index: usize) -> String {
        format!("{}p{index}", self.bridge())
    }

    fn address_of(&self, index: usize) -> IpAddr {
        let offset = u8::try_from(index).unwrap_or(u8::MAX);
        self.address(FIRST_MEMBER_OCTET.saturating_add(offset))
    }

    fn address(&self, last_octet: u8) -> IpAddr {
        Ipv4Addr::new(198, 18, self.part, last_octet).into()
    }
}

/// Returns whether the network namespace exists.
pub fn namespace_exists(namespace: &str) -> bool {
    Path::new("/run/netns").join(namespace).exists()
}

/// Returns a command that runs `program` in the network namespace, or in the current one for
/// `None`. The caller adds the arguments.
pub fn command_in(namespace: Option<&str>, program: &Path) -> Command {
    let Some(namespace) = namespace else {
        return Command::new(program);
    };
    // `ip netns exec` replaces itself with the program, so the PID stays the same.
    let mut command = Command::new("ip");
    command.args(["netns", "exec", namespace]).arg(program);
    command
}

fn ip(args: &[&str]) -> Result<()> {
    let output = Command::new("ip").args(args).output();
    let output = output
        .context("the `ip` command is not installed (Debian, Ubuntu: apt install iproute2)")?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        bail!("ip {}: {}", args.join(" "), stderr.trim());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interface_names_fit_the_kernel_limit_and_addresses_are_distinct() {
        let names = ["meta-1", "block-1", "s3"].map(str::to_owned);
        let network = Network {
            part: SUBNET_COUNT - 1,
            members: names.into(),
        };
        // Linux limits interface names to 15 bytes.
        assert!(network.interface(MAX_NAMESPACES - 1).len() <= 15);
        let addresses: Vec<_> = (0..3).map(|index| network.address_of(index)).collect();
        assert_eq!(addresses[0].to_string(), "198.18.249.11");
        assert_eq!(addresses[2].to_string(), "198.18.249.13");
        assert_eq!(network.namespace(2), "arustio249-s3");
    }

    #[test]
    fn member_addresses_stay_within_the_subnet() {
        assert!(
            u8::try_from(MAX_NAMESPACES)
                .unwrap()
                .checked_add(FIRST_MEMBER_OCTET)
                .is_some()
        );
    }
}
