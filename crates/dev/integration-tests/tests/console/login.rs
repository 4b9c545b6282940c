//! Login URLs and sessions.

use std::fs;
use std::time::Duration;

use arustio_admin::Admin;
use arustio_client::ErrorKind;
use arustio_testkit::s3::Profile;
use arustio_testkit::test_cluster::{TestCluster, eventually};
use tokio::time::sleep;

use crate::console::http::{Login, Session, VIEWS, send};

#[tokio::test(flavor = "multi_thread")]
async fn a_login_url_works_once_and_every_view_needs_both_secrets_of_its_session() {
    let cluster = TestCluster::start().await;
    let login = Login::new(&cluster.admin()).await;
    let address = login.address;
    let page = send(address, "GET /console/", &[]).await;
    let policy = page.header("content-security-policy").unwrap();
    assert!(page.status == 200 && policy.starts_with("default-src 'none';"));

    let response = login.submit().await;
    let cookie = response.header("set-cookie").unwrap();
    assert!(cookie.ends_with("; HttpOnly; SameSite=Strict"), "{cookie}");
    assert_eq!(response.json()["user"], "system");
    assert_eq!(login.submit().await.status, 401);

    let session = Session::from_response(address, &response);
    let other = Session::new(&cluster.admin()).await;
    let cookie = &*session.cookie;
    let key = &*session.key;
    for view in VIEWS.into_iter().chain(["session"]) {
        session.view(view).await;
        let request = format!("GET /console/api/{view}");
        let incomplete: [&[&str]; 5] = [
            &[],
            &[cookie],
            &[key],
            &[cookie, &other.key],
            &[cookie, &login.header()],
        ];
        for headers in incomplete {
            assert_eq!(send(address, &request, headers).await.status, 401, "{view}");
        }
    }

    assert_eq!(session.send("POST", "logout").await.status, 200);
    assert_eq!(session.get("mounts").await.status, 401);
    other.view("mounts").await;

    let path = cluster.servers[0].data_dir().join("audit.log");
    let log = eventually(async || {
        let log = fs::read_to_string(&path).unwrap();
        let has_both = log.matches("\"console.login\"").count() == 2;
        has_both.then_some(log).ok_or("a login is not recorded")
    });
    assert!(!log.await.contains(&login.secret));
}

#[tokio::test(flavor = "multi_thread")]
async fn login_urls_and_sessions_expire() {
    let lifetime = Duration::from_millis(1);
    let cluster = TestCluster::start_with(Profile::Aws, |config| {
        config.console.login_lifetime = lifetime;
    });
    let cluster = cluster.await;
    let login = Login::new(&cluster.admin()).await;
    sleep(lifetime).await;
    assert_eq!(login.submit().await.status, 401);

    let cluster = TestCluster::start_with(Profile::Aws, |config| {
        config.console.session_lifetime = lifetime;
    });
    let cluster = cluster.await;
    let session = Session::new(&cluster.admin()).await;
    sleep(lifetime).await;
    assert_eq!(session.get("mounts").await.status, 401);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_loses_access_with_the_token_that_created_it() {
    let mut cluster = TestCluster::start().await;
    let admin = cluster.admin();
    for (index, view) in VIEWS.into_iter().enumerate() {
        let name = format!("user{index}");
        let token = cluster.add_user(&name, true, &[]).await;
        let session = Session::with_token(&cluster, &token).await;
        session.view(view).await;
        if index % 2 == 0 {
            admin.remove_user(&name).await.unwrap();
        } else {
            let rotated = admin.rotate_token(&name, None, Duration::ZERO).await;
            rotated.unwrap();
        }
        assert_eq!(session.get(view).await.status, 401, "{view}");
        assert_eq!(session.get("session").await.status, 401, "{view}");
        let revoked = Admin::new(&cluster.config_as(&token)).unwrap();
        let error = revoked.console_login().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unauthenticated);
    }
    Session::new(&admin).await.view("mounts").await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_disabled_console_issues_no_login_and_serves_no_page() {
    let cluster = TestCluster::start_with(Profile::Aws, |config| config.console.enabled = false);
    let cluster = cluster.await;
    let error = cluster.admin().console_login().await.unwrap_err();
    assert!(error.to_string().contains("console.enabled"), "{error}");
    let address = cluster.servers[0].server().addresses().http;
    assert_eq!(send(address, "GET /console/", &[]).await.status, 404);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_insecure_server_also_requires_a_login() {
    let cluster = TestCluster::start_with(Profile::Aws, |config| config.server.insecure = true);
    let cluster = cluster.await;
    let session = Session::new(&cluster.admin()).await;
    for view in VIEWS {
        session.view(view).await;
    }
    let anonymous = send(session.address, "GET /console/api/mounts", &[]).await;
    assert_eq!(anonymous.status, 401);
}
