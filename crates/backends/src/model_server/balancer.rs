//! Client-side load balancing over the instances of one model server, which are discovered from its DNS name.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use std::{fmt, io};

use bizra_domain::inference::InferenceRequest;
use bizra_domain::inference::affinity::ConversationPrefixHash;
use bizra_domain::inference::answer::ServerError;
use futures_util::future::join_all;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tracing::{info, warn};

use crate::model_server::ModelServer;
use crate::model_server::configured::ConfiguredServer;
use crate::upstream::ServerModelInfo;

/// Maximum number of addresses used per host name. Each address has its own connection pool and health probe.
pub const INSTANCES_MAX: usize = 64;

/// Source of a host name's addresses.
pub trait HostResolver: fmt::Debug + Send + Sync {
    /// Looks up the addresses of `host`. May block.
    ///
    /// # Errors
    /// If the name does not exist or the lookup fails.
    fn resolve(&self, host: &str) -> io::Result<Vec<IpAddr>>;
}

/// Resolver of the operating system (`getaddrinfo`).
#[derive(Debug)]
pub struct SystemResolver;

impl HostResolver for SystemResolver {
    fn resolve(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        Ok((host, 0).to_socket_addrs()?.map(|it| it.ip()).collect())
    }
}

/// Settings for discovering a server's instances.
#[derive(Debug)]
pub struct DnsDiscovery {
    /// Server whose host name is resolved.
    pub server: ConfiguredServer,
    /// Source of the addresses.
    pub resolver: Arc<dyn HostResolver>,
}

impl DnsDiscovery {
    /// Returns an instance for each current address, reusing those in `known` with their connections and load.
    async fn discover(
        self: &Arc<Self>,
        known: Vec<Arc<ServerInstance>>,
    ) -> io::Result<Vec<Arc<ServerInstance>>> {
        let (resolver, host) = (Arc::clone(&self.resolver), self.server.host().unwrap_or_default());
        let timeout = Duration::from_millis(self.server.config.probe_timeout_ms);
        let lookup = tokio::time::timeout(timeout, spawn_blocking(move || resolver.resolve(&host)));
        // Sorted, so that the same subset is used however the name server rotates its records.
        let addresses: BTreeSet<IpAddr> = lookup.await???.into_iter().collect();
        if addresses.is_empty() {
            return Err(io::Error::other("the host name did not resolve to any IP address"));
        }
        let this = Arc::clone(self);
        let instance_for = move |address: IpAddr| -> io::Result<Arc<ServerInstance>> {
            if let Some(known) = known.iter().find(|it| it.address == Some(address)) {
                return Ok(Arc::clone(known));
            }
            let server = this.server.client_at(Some(address)).map_err(io::Error::other)?;
            Ok(Arc::new(ServerInstance::new(Some(address), server, this.server.config.parallel)))
        };
        // Creating a client reads certificate files.
        spawn_blocking(move || {
            addresses.into_iter().take(INSTANCES_MAX).map(instance_for).collect()
        })
        .await?
    }
}

#[derive(Debug)]
struct ServerInstance {
    /// Discovered address; `None` for the only instance of a server without discovery.
    address: Option<IpAddr>,
    server: ModelServer,
    slots: Semaphore,
    /// Number of assigned requests, including those that wait for a slot.
    in_flight: AtomicUsize,
    /// Whether the last probe succeeded, and no connection has failed since.
    is_healthy: AtomicBool,
}

impl ServerInstance {
    fn new(address: Option<IpAddr>, server: ModelServer, parallel: usize) -> Self {
        let slots = Semaphore::new(parallel);
        Self { address, server, slots, in_flight: 0.into(), is_healthy: false.into() }
    }

    fn in_flight(&self) -> usize {
        self.in_flight.load(Ordering::Relaxed)
    }

    fn is_healthy(&self) -> bool {
        self.is_healthy.load(Ordering::Relaxed)
    }

    fn set_health(&self, failure: Option<&ServerError>) {
        let was_healthy = self.is_healthy.swap(failure.is_none(), Ordering::Relaxed);
        let (Some(address), url) = (self.address, self.server.url()) else { return };
        match failure {
            None if !was_healthy => info!(url, %address, "model server address is up"),
            Some(error) if was_healthy => {
                warn!(url, %address, %error, "model server address is down")
            }
            _ => {}
        }
    }
}

/// Assignment of a request to one instance. Counts toward the instance's load until it is dropped.
#[derive(Debug)]
pub struct AssignedInstance(Arc<ServerInstance>);

impl AssignedInstance {
    /// Returns the client that connects to this instance.
    pub fn server(&self) -> &ModelServer {
        &self.0.server
    }

    /// Returns the instance's concurrency limiter, which has `parallel` permits.
    pub fn slots(&self) -> &Semaphore {
        &self.0.slots
    }

    /// Takes the instance out of rotation until it passes a probe.
    pub fn eject(&self, cause: &ServerError) {
        self.0.set_health(Some(cause));
    }
}

impl Drop for AssignedInstance {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Instances of one model server, with their health and load.
#[derive(Debug)]
pub struct InstanceBalancer {
    discovery: Option<Arc<DnsDiscovery>>,
    parallel: usize,
    instances: Mutex<Vec<Arc<ServerInstance>>>,
}

impl InstanceBalancer {
    /// Creates a balancer with `parallel` slots per instance. Without `discovery`, `server` is the only instance.
    pub fn new(
        server: &ModelServer,
        parallel: usize,
        discovery: Option<Arc<DnsDiscovery>>,
    ) -> Self {
        let static_instance = discovery
            .is_none()
            .then(|| Arc::new(ServerInstance::new(None, server.clone(), parallel)));
        Self { discovery, parallel, instances: Mutex::new(static_instance.into_iter().collect()) }
    }

    fn instances(&self) -> MutexGuard<'_, Vec<Arc<ServerInstance>>> {
        self.instances.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether any request is assigned to an instance.
    pub fn has_in_flight_requests(&self) -> bool {
        self.instances().iter().any(|it| it.in_flight() > 0)
    }

    /// Returns the clients of the healthy instances.
    pub fn healthy_servers(&self) -> Vec<ModelServer> {
        self.instances().iter().filter(|it| it.is_healthy()).map(|it| it.server.clone()).collect()
    }

    /// Returns the total number of slots of the healthy instances. If none is healthy, returns the slots of one
    /// instance, so that requests fail instead of queueing.
    pub fn concurrency_limit(&self) -> usize {
        self.parallel * self.instances().iter().filter(|it| it.is_healthy()).count().max(1)
    }

    /// Resolves the host name again, probes every instance, and returns the models of the first healthy one.
    /// `cached_models` is the previous listing.
    ///
    /// # Errors
    /// If no instance lists its models, or the host name has never been resolved.
    pub async fn probe(
        &self,
        cached_models: &[ServerModelInfo],
    ) -> Result<Vec<ServerModelInfo>, ServerError> {
        let mut instances = self.instances().clone();
        if let Some(discovery) = &self.discovery {
            match discovery.discover(instances.clone()).await {
                Ok(discovered) => instances = discovered,
                Err(error) if instances.is_empty() => {
                    return Err(ServerError::Unreachable(error.to_string()));
                }
                Err(error) => {
                    let actor = discovery.server.name.as_str();
                    warn!(actor, %error, "DNS discovery failed; keeping the last addresses");
                }
            }
        }
        let mut probes = Vec::new();
        for instance in &instances {
            probes.push(async move {
                let mut listing = instance.server.models(cached_models).await;
                // Treat the instance as down. Otherwise, if its model directory were unmounted, prompts would be routed
                // to federation members.
                if listing.as_ref().is_ok_and(Vec::is_empty) && !cached_models.is_empty() {
                    let reason = "the server listed models before, but now lists none";
                    listing = Err(ServerError::Failed(reason.to_owned()));
                }
                instance.set_health(listing.as_ref().err());
                listing
            });
        }
        let listings = join_all(probes).await;
        *self.instances() = instances;
        let best = listings
            .into_iter()
            .min_by_key(|it| (it.is_err(), it.as_ref().is_ok_and(Vec::is_empty)));
        best.unwrap_or(Ok(Vec::new()))
    }

    /// Assigns `request` to an instance other than `failed`. Returns `None` if no instance is eligible.
    ///
    /// Uses rendezvous hashing with bounded loads: every node sends a conversation to the same instance, which has
    /// its prompt cached, unless that one is full or clearly busier than the least loaded.
    pub fn assign(
        &self,
        request: &InferenceRequest,
        failed: Option<&AssignedInstance>,
    ) -> Option<AssignedInstance> {
        let conversation =
            self.discovery.as_ref().map(|_| ConversationPrefixHash::from_request(request));
        let instances = self.instances();
        // With none healthy, a first attempt may still find one that recovered since the last probe.
        let allows_unhealthy = failed.is_none() && !instances.iter().any(|it| it.is_healthy());
        let candidates: Vec<_> = instances
            .iter()
            .filter(|it| allows_unhealthy || it.is_healthy())
            .filter(|it| failed.is_none_or(|failed| failed.0.address != it.address))
            .map(|it| (it, it.in_flight()))
            .collect();
        let load_min = candidates.iter().map(|(_, load)| *load).min()?;
        // The usual bound of 125 %, plus two requests so that affinity also holds under light load.
        let load_max =
            (load_min + load_min / 4 + 2).min(self.parallel.saturating_sub(1)).max(load_min);
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        let (chosen, _) = candidates
            .into_iter()
            .filter(|(_, load)| *load <= load_max)
            .max_by_key(|(it, _)| hasher.hash_one((conversation, it.address)))?;
        chosen.in_flight.fetch_add(1, Ordering::Relaxed);
        Some(AssignedInstance(Arc::clone(chosen)))
    }
}
