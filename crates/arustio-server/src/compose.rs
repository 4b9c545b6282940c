//! From settings to a running server: the only place that picks implementations.
//!
//! Start: take the data folder, bind the ports, serve; meanwhile the metadata node forms a
//! cluster, or finds the one that it belongs to, and a client that comes early is told what
//! is waited for. Ready: the group has a leader, the block node is announced, jobs run.
//! How it stops says [`Server`].

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::net::TcpListener;

use crate::block_node;
use crate::config::{CheckedServer, Role};
use crate::data_dir::DataDir;
use crate::engines::Engine;
use crate::error::ServerError;
use crate::frames::{self, Listeners};
use crate::garbage;
use crate::http::{self, Readiness, Shown};
use crate::listen::{Addresses, listen, local, ready_line};
use crate::metadata_node::start::MetadataNodeStarter;
use crate::metadata_node::{leads, led, metadata_servers};
use crate::metrics::Metrics;
use crate::recovery;
use crate::registration::{self, Announcement};
use crate::server::{MetadataPart, Server};
use crate::services::admin::Copies;
use crate::services::forward::Forwarder;
use crate::services::{self, Services, admin, metadata, node, raft};
use crate::tasks::{Tasks, blocking};
use crate::token::Token;

impl Server {
    /// Starts a server. On return it takes requests. A server that waits for others (to
    /// found a cluster, to be made a member, to have a leader) does not return before.
    pub async fn start(checked: CheckedServer, engine: Engine) -> Result<Self, ServerError> {
        let mut server = Self::open(checked, engine).await?;
        match server.ready().await {
            Ok(()) => Ok(server),
            Err(error) => {
                server.stop().await;
                Err(error)
            }
        }
    }

    /// Begins to start a server. On return it listens, and whoever asks it is told what it
    /// waits for.
    pub async fn open(checked: CheckedServer, engine: Engine) -> Result<Self, ServerError> {
        let folder = checked.data_dir.clone();
        let data = Arc::new(blocking(move || DataDir::open(&folder)).await?);
        let grpc = listen(checked.grpc, "gRPC", "--listen").await?;
        let http = listen(checked.http, "HTTP", "--http-listen").await?;
        let frames = block_node::listen(&checked, &data).await?;
        let addresses = Addresses {
            grpc: local(&grpc)?,
            frames: frames.as_ref().map(|to| local(&to.tcp)).transpose()?,
            http: local(&http)?,
        };
        let asked: Vec<SocketAddr> = [addresses.grpc]
            .into_iter()
            .chain(addresses.frames)
            .collect();
        let token = match checked.settings.server.insecure {
            true => None,
            false => Some(Arc::new(Token::write(&asked)?)),
        };
        let ways = block_node::endpoints(&checked, addresses, frames.as_ref());
        let advertised = checked.advertised(addresses.grpc);
        let metrics = Metrics::new();
        let settings = checked.settings.clone();
        let servers = checked.cluster.metadata.clone();
        let opening = match settings.has(Role::Metadata) {
            true => {
                let (data, metrics) = (Arc::clone(&data), metrics.clone());
                let address = advertised.clone();
                let prepare =
                    move || MetadataNodeStarter::prepare(&checked, data, address, engine, metrics);
                Some(blocking(prepare).await?)
            }
            false => None,
        };
        let blocks = match settings.has(Role::Block) {
            true => Some(block_node::open(&settings, &data, &metrics, ways).await?),
            false => None,
        };
        let metadata = opening.as_ref().map(|opening| MetadataPart {
            late: Arc::clone(&opening.late),
            introduction: Arc::clone(&opening.introduction),
            failure: opening.failure.subscribe(),
        });
        let readiness = Readiness {
            metadata: metadata.as_ref().map(|part| Arc::clone(&part.late)),
            ..Readiness::default()
        };
        let server = Self {
            ready_line: ready_line(
                addresses,
                data.path(),
                blocks.as_ref().map(|part| [part.memory, part.disk]),
                settings.server.insecure,
            ),
            addresses,
            settings,
            advertised,
            servers,
            readiness: Arc::new(readiness),
            metrics,
            token,
            forming: Tasks::default(),
            jobs: Tasks::default(),
            announcing: Tasks::default(),
            serving: Tasks::default(),
            http: Tasks::default(),
            metadata,
            blocks,
            data,
        };
        server.serve(grpc, http, frames);
        if let Some(opening) = opening {
            let stop = server.forming.stopping();
            server.forming.spawn("metadata", opening.run(stop));
        }
        Ok(server)
    }

    /// Waits until the server takes requests. Safe to drop, and to call again if it was.
    pub async fn ready(&mut self) -> Result<(), ServerError> {
        if let Some(metadata) = &self.metadata {
            tokio::select! {
                () = led(&metadata.late) => {}
                error = self.failed() => return Err(error),
            }
        }
        self.announce().await?;
        self.schedule()?;
        self.readiness.serving.store(true, Ordering::Release);
        Ok(())
    }

    fn serve(&self, grpc: TcpListener, http: TcpListener, frames: Option<Listeners>) {
        let services = self.services();
        let stop = self.serving.stopping();
        let config = self.settings.grpc.clone();
        let token = self.token.clone();
        self.serving
            .spawn("grpc", services::serve(grpc, config, services, token, stop));
        if let Some((frames, blocks)) = frames.zip(self.blocks.as_ref()) {
            let late = self.metadata.as_ref().map(|part| Arc::clone(&part.late));
            let config = self.settings.frames.clone();
            let endpoint =
                Arc::new(blocks.endpoint(late, self.token.clone(), config, &self.metrics));
            let stop = self.serving.stopping();
            self.serving
                .spawn("frames", frames::serve(frames, endpoint, stop));
        }
        if let Some(token) = &self.token {
            let task = Arc::clone(token).maintain_files(self.serving.stopping());
            self.serving.spawn("token", task);
        }
        let shown = Shown {
            metrics: self.metrics.clone(),
            readiness: Arc::clone(&self.readiness),
        };
        self.http
            .spawn("http", http::serve(http, shown, self.http.stopping()));
    }

    fn services(&self) -> Option<Services> {
        let part = self.metadata.as_ref()?;
        let settings = &self.settings.metadata;
        let (late, metrics) = (&part.late, &self.metrics);
        let forwarder = Arc::new(Forwarder::new(
            Arc::clone(late),
            self.token.is_some(),
            metrics.clone(),
            self.serving.stopping(),
        ));
        Some(Services {
            metadata: metadata::Metadata {
                late: Arc::clone(late),
                forwarder: Arc::clone(&forwarder),
                metrics: metrics.clone(),
                stop: self.serving.stopping(),
            },
            node: node::Nodes {
                late: Arc::clone(late),
                forwarder: Arc::clone(&forwarder),
                heartbeat: settings.nodes.heartbeat,
                metrics: metrics.clone(),
            },
            admin: admin::Admin {
                late: Arc::clone(late),
                forwarder: Arc::clone(&forwarder),
                metrics: metrics.clone(),
                copies: Copies::new(settings.raft.snapshot_rate, self.serving.clone()),
            },
            raft: raft::Raft {
                introduction: Arc::clone(&part.introduction),
                late: Arc::clone(late),
                arrivals: Arc::default(),
                metrics: metrics.clone(),
                stop: self.serving.stopping(),
            },
        })
    }

    /// Makes the block node of this process known. Where this process leads the metadata
    /// group that is one command, and on return the node is in the view.
    async fn announce(&self) -> Result<(), ServerError> {
        let Some(blocks) = &self.blocks else {
            return Ok(());
        };
        let late = self.metadata.as_ref().map(|part| Arc::clone(&part.late));
        let opened = late.as_ref().and_then(|late| late.get());
        if let Some(opened) = opened.filter(|opened| leads(opened)) {
            let node = block_node::register(opened, blocks, &self.advertised).await?;
            *blocks.identity.node.lock() = node;
            opened.liveness.own(node);
        }
        let (servers, own) = (self.servers.clone(), self.addresses.grpc.to_string());
        let announcement = Announcement {
            identity: blocks.identity.clone(),
            address: self.advertised.clone(),
            data: blocks.ways.clone(),
            servers: Box::new(move || match late.as_ref().and_then(|late| late.get()) {
                Some(opened) => metadata_servers(opened, &own),
                None => servers.clone(),
            }),
            heartbeat: self.settings.metadata.nodes.heartbeat,
            store: Arc::clone(&blocks.store),
            refused: blocks.refused.clone(),
        };
        let stop = self.announcing.stopping();
        self.announcing
            .spawn("announce", registration::announce(announcement, stop));
        Ok(())
    }

    fn schedule(&self) -> Result<(), ServerError> {
        let Some(metadata) = &self.metadata else {
            return Ok(());
        };
        if !self.settings.recovery.enabled {
            return Ok(());
        }
        let late = Arc::clone(&metadata.late);
        let job = recovery::recover(
            self.addresses.grpc.to_string(),
            self.settings.recovery.lent()?,
            self.settings.recovery.interval,
            move || late.get().is_some_and(leads),
            self.jobs.stopping(),
        );
        self.jobs.spawn("recovery", job);
        let (late, interval) = (Arc::clone(&metadata.late), self.settings.recovery.interval);
        let job = garbage::collect(late, interval, self.jobs.stopping());
        self.jobs.spawn("garbage", job);
        Ok(())
    }
}
