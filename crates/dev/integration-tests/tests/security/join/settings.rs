//! Configured addresses are only places to look for peers, and never create a cluster.

use std::fs::{self, File};

use crate::security::machine::{Machine, SERVER};

impl Machine {
    /// Starts a server without waiting until it is ready.
    fn launch(&mut self, flags: &str) {
        let file = |name| File::create(self.home.path().join(name)).unwrap();
        let mut command = self.command(SERVER, flags);
        command.stdout(file("stdout")).stderr(file("stderr"));
        self.server = Some(command.spawn().unwrap());
    }

    fn write_config(&self, text: &str) {
        let dir = self.home.path().join(".config/arustio");
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join("server.toml"), text).unwrap();
    }
}

#[tokio::test]
async fn servers_find_each_other_after_all_addresses_have_changed() {
    let (mut one, token) = Machine::init().await;
    let [mut two, mut three, mut spare, mut cache] = [(); 4].map(|()| Machine::new());
    two.start(&two.join_flags(&one, &token)).await;
    three.start(&three.join_flags(&one, &token)).await;
    one.wait_for_members(&[(1, &one, "voter"), (2, &two, "voter"), (3, &three, "voter")])
        .await;
    spare.start(&spare.join_flags(&one, &token)).await;
    let flags = cache.join_flags(&one, &token) + " --role block";
    cache.start(&flags).await;
    one.cli("fs mkdir /kept").await;
    let (foreign, _) = Machine::init().await;

    for machine in [&mut one, &mut two, &mut three, &mut spare, &mut cache] {
        machine.kill().await;
        machine.host = Machine::new().host;
    }
    // One address of the own cluster is enough. The IDs in a member list do not matter.
    let join = format!("--join {},{}", foreign.host, one.host);
    let list = format!("--member 9 --members 7={}", one.address());
    for (machine, addresses) in [
        (&mut one, &join),
        (&mut two, &join),
        (&mut three, &list),
        (&mut spare, &join),
        (&mut cache, &join),
    ] {
        let flags = format!("{addresses} --advertise {}", machine.host);
        machine.launch(&flags);
    }
    let voters = [(1, &one, "voter"), (2, &two, "voter"), (3, &three, "voter")];
    one.wait_for_members(&[&voters[..], &[(4, &spare, "learner")]].concat())
        .await;
    let nodes: Vec<_> = (1..)
        .zip([&one, &two, &three, &spare, &cache])
        .map(|(id, machine)| (id, machine, "serves"))
        .collect();
    one.wait_for_nodes(&nodes).await;
    assert!(spare.cli("fs ls /").await.contains("kept"));
    foreign.wait_for_members(&[(1, &foreign, "voter")]).await;
}

#[tokio::test]
async fn a_server_that_lost_its_disk_does_not_create_a_second_cluster() {
    let mut one = Machine::new();
    one.write_config(&format!(
        "[server]\nadvertise = '{0}'\n[cluster]\ninit = true\njoin = ['{0}']\n",
        one.host
    ));
    one.start("--init").await;
    one.kill().await;
    one.start("").await;
    one.kill().await;
    fs::remove_dir_all(one.data("")).unwrap();
    one.assert_rejected("", "needs a token").await;
    assert!(!one.data("cluster.key").exists());
}

#[tokio::test]
async fn init_is_rejected_while_a_configured_server_runs() {
    let (one, _) = Machine::init().await;
    let two = Machine::new();
    two.write_config(&format!(
        "[cluster]\njoin = ['{}', '{}']\n",
        two.host, one.host
    ));
    let flags = format!("--init --advertise {}", two.host);
    two.assert_rejected(&flags, "would create a second cluster")
        .await;
    assert!(!two.data("cluster.key").exists());
}

#[tokio::test]
async fn a_backup_is_restored_and_served_under_any_cluster_settings() {
    let (mut one, _) = Machine::init().await;
    one.cli("fs mkdir /kept").await;
    one.cli("admin metadata backup backup").await;
    one.kill().await;
    let init = format!("--init --advertise {}", one.host);
    let advertise = format!("--advertise {}", one.host);
    let list = format!("members = ['1={}', '2=127.0.0.1:1']", one.address());
    for (settings, flags) in [
        ("join = ['127.0.0.1:1']", &advertise),
        (list.as_str(), &init),
    ] {
        fs::remove_dir_all(one.data("")).unwrap();
        one.write_config(&format!("[cluster]\n{settings}\n"));
        for command in ["metadata restore backup", "metadata verify"] {
            one.run(SERVER, command).await.unwrap();
        }
        one.start(flags).await;
        one.wait_for_members(&[(1, &one, "voter")]).await;
        assert!(one.cli("fs ls /").await.contains("kept"));
        one.kill().await;
    }
}
