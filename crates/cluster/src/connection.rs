//! Connections to PostgreSQL: TLS, timeouts, notifications and schema migrations.

use std::error::Error;
use std::fmt;
use std::future::poll_fn;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bizra_config::ClusterConfig;
use bizra_os::private_file;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_postgres::config::{Host, SslMode, TargetSessionAttrs};
use tokio_postgres::error::SqlState;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{AsyncMessage, Client, Config};
use tokio_postgres_rustls::MakeRustlsConnect;
use tokio_util::task::AbortOnDropHandle;

/// Schema versions, from 1. Never edit one that was released. During a rolling update the previous release uses the new
/// schema, so a migration must keep that working.
const MIGRATIONS: [&str; 5] = [
    include_str!("../migrations/0001_initial.sql"),
    include_str!("../migrations/0002_accounts.sql"),
    include_str!("../migrations/0003_money.sql"),
    include_str!("../migrations/0004_failover.sql"),
    include_str!("../migrations/0005_account_data.sql"),
];

const MIGRATION_ATTEMPTS_MAX: usize = 10;

/// Timeout for connecting to one host, and for calls that normally take milliseconds.
pub(crate) const SHORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for work on a whole table: a migration or an erasure.
pub(crate) const TABLE_TIMEOUT: Duration = Duration::from_secs(3600);

/// Interval of syncs and uploads behind a pooler.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

const URL_BYTES_MAX: usize = 8192;

/// Settings of every session. The SQL functions need `read committed`, to get a new snapshot after taking a lock. The
/// timeouts free the connection of a replica that became unreachable. A pooler may lose these or pass them to others.
const SESSION_SETTINGS: &str = "SET default_transaction_isolation = 'read committed'; \
    SET tcp_user_timeout = '10s'; SET tcp_keepalives_idle = 30";

/// Gives every function the settings that it needs, so that it depends on no session.
const FUNCTION_SETTINGS: &str = "DO $$ DECLARE it regprocedure; BEGIN \
    FOR it IN SELECT oid FROM pg_proc WHERE pronamespace = 'bizra'::regnamespace LOOP \
    EXECUTE format('ALTER FUNCTION %s SET search_path = bizra SET jit = off SET lock_timeout = 15000', it); END LOOP; END $$";

const STATUS_QUERY: &str = "SELECT json_build_object('version', current_setting('server_version_num')::integer / 10000, \
    'encoding', getdatabaseencoding(), 'now_ms', (extract(epoch FROM clock_timestamp()) * 1000)::bigint, \
    'default_isolation', (SELECT reset_val FROM pg_settings WHERE name = 'default_transaction_isolation'), \
    'has_privileges', coalesce((SELECT pg_has_role(nspowner, 'USAGE') FROM pg_namespace WHERE nspname = 'bizra'), \
        has_database_privilege(current_database(), 'CREATE')), \
    'has_synchronous_standby', current_setting('synchronous_standby_names') <> '' \
        AND current_setting('synchronous_commit') NOT IN ('off', 'local'))::text";

/// Error from PostgreSQL or the connection to it, with its causes. Never contains the password.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct DatabaseError(pub(crate) String);

impl From<tokio_postgres::Error> for DatabaseError {
    fn from(error: tokio_postgres::Error) -> Self {
        Self(match (error.as_db_error(), error.source()) {
            // Omit the error's details, which can quote a row.
            (Some(error), _) => error.message().to_owned(),
            // Match on the text, because the driver does not expose error kinds.
            (None, Some(cause)) if error.to_string().contains("TLS") => format!(
                "{error}: {cause}; set cluster.postgres_ca_file to the server's certificate authority, or add sslmode=disable \
                 to the URL on a trusted network"
            ),
            (None, Some(cause)) => format!("{error}: {cause}"),
            (None, None) => error.to_string(),
        })
    }
}

impl From<serde_json::Error> for DatabaseError {
    fn from(error: serde_json::Error) -> Self {
        Self(format!("unexpected data in the database: {error}"))
    }
}

/// `LISTEN`/`NOTIFY` channel on which replicas ask each other to sync or upload ahead of their periodic schedule.
#[derive(Clone, Copy, Debug)]
pub enum NotificationChannel {
    /// A key or the token has changed, or a replica needs a larger lease.
    Sync,
    /// A reader is waiting for the latest envelopes and usage.
    Upload,
}

/// Properties of a server that `bizra doctor` checks.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct ServerStatus {
    /// Major version of PostgreSQL.
    pub version: u32,
    /// Encoding of the database.
    pub encoding: String,
    /// Isolation level of a session that does not set one.
    pub default_isolation: String,
    /// Whether the role may create the schema, or owns it.
    pub has_privileges: bool,
    /// Whether a commit waits for a standby.
    pub has_synchronous_standby: bool,
    /// The server's clock, in Unix milliseconds.
    pub now_ms: i64,
    /// Number of applied migrations; 0 without a schema.
    pub schema_version: usize,
    /// Whether a pooler in transaction mode is in between.
    pub is_pooled: bool,
}

/// Address, credentials and trusted certificates of a PostgreSQL database.
#[derive(Clone)]
pub struct ConnectionSettings {
    config: Config,
    tls: MakeRustlsConnect,
}

impl fmt::Debug for ConnectionSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.config.get_hosts().fmt(f)
    }
}

impl ConnectionSettings {
    /// Reads the `[cluster]` section. Returns `None` if it names no database.
    ///
    /// # Errors
    /// The configuration key at fault, and the reason.
    pub fn from_config(config: &ClusterConfig) -> Result<Option<Self>, (&'static str, String)> {
        let (key, url) = match (&config.postgres_url_file, config.postgres_url.expose()) {
            (None, "") => return Ok(None),
            (None, url) => ("cluster.postgres_url", Ok(url.to_owned())),
            (Some(path), "") => {
                let bytes =
                    private_file::read(path, URL_BYTES_MAX).map_err(|error| error.to_string());
                (
                    "cluster.postgres_url_file",
                    bytes.map(|it| String::from_utf8_lossy(&it).into_owned()),
                )
            }
            (Some(_), _) => (
                "cluster.postgres_url",
                Err("cannot be set together with cluster.postgres_url_file".to_owned()),
            ),
        };
        let parse =
            |url: String| Self::new(&url, config.postgres_ca_file.as_deref()).map_err(|it| it.0);
        url.and_then(parse).map(Some).map_err(|reason| (key, reason))
    }

    /// Parses a libpq connection URL. TLS is required for other machines unless it has `sslmode=disable`. The server's
    /// certificate is always verified, against the PEM file `ca_file` or else the system's roots.
    ///
    /// # Errors
    /// If the URL is invalid or `ca_file` cannot be read.
    pub fn new(url: &str, ca_file: Option<&Path>) -> Result<Self, DatabaseError> {
        // The driver does not know these modes, because it leaves verification to the TLS library.
        let url = url
            .trim()
            .replace("sslmode=verify-full", "sslmode=require")
            .replace("sslmode=verify-ca", "sslmode=require");
        // The driver's own message can quote the password.
        let parsed = url.parse().ok().filter(|it: &Config| {
            url.matches('@').count() <= 1 && it.get_hosts().len() + it.get_hostaddrs().len() > 0
        });
        let mut config = parsed.ok_or_else(|| {
            let reason = "expected postgres://USER:PASSWORD@HOST/DATABASE, without quotes and with special characters \
                percent-encoded; the options sslcert and sslrootcert are not supported (see cluster.postgres_ca_file)";
            DatabaseError(reason.to_owned())
        })?;
        if config.get_ssl_mode() == SslMode::Prefer {
            let is_local = config.get_hosts().iter().all(is_on_this_machine)
                && config.get_hostaddrs().iter().all(IpAddr::is_loopback);
            config.ssl_mode(if is_local && ca_file.is_none() {
                SslMode::Disable
            } else {
                SslMode::Require
            });
        }
        config.connect_timeout(SHORT_TIMEOUT).tcp_user_timeout(2 * SHORT_TIMEOUT);
        config.keepalives_idle(6 * SHORT_TIMEOUT).application_name("bizra");
        // With several hosts, this finds the primary after a failover.
        config.target_session_attrs(TargetSessionAttrs::ReadWrite);

        let mut roots = rustls::RootCertStore::empty();
        roots.add_parsable_certificates(match ca_file {
            Some(path) => CertificateDer::pem_file_iter(path).and_then(Iterator::collect).map_err(
                |error| {
                    DatabaseError(format!(
                        "cannot read the certificate authority {}: {error}",
                        path.display()
                    ))
                },
            )?,
            None => rustls_native_certs::load_native_certs().certs,
        });
        let tls = rustls::ClientConfig::builder_with_provider(
            rustls::crypto::ring::default_provider().into(),
        )
        .with_safe_default_protocol_versions()
        .map_err(|error| DatabaseError(error.to_string()))?;
        let tls = MakeRustlsConnect::new(tls.with_root_certificates(roots).with_no_client_auth());
        Ok(Self { config, tls })
    }

    /// Creates the schema `bizra` if the database has none.
    ///
    /// # Errors
    /// If the database is unreachable, or the role may not create it.
    pub async fn create_schema(&self) -> Result<(), DatabaseError> {
        self.open(Arc::default(), true).await.map(drop)
    }

    /// Opens a connection, and brings an existing schema up to date. A missing one is not created, because the database may
    /// be the wrong one, or about to be restored.
    ///
    /// # Errors
    /// If the database has no schema, refuses the connection or does not respond within 5 s per host.
    pub async fn connect(&self) -> Result<DatabaseConnection, DatabaseError> {
        self.open(Arc::default(), false).await
    }

    /// Like [`ConnectionSettings::connect`], and signals `wake` on each notification on `channel`. A pooler passes none on,
    /// so behind one `wake` is signalled every 200 ms.
    ///
    /// # Errors
    /// As [`ConnectionSettings::connect`].
    pub async fn listen(
        &self,
        channel: NotificationChannel,
        wake: Arc<Notify>,
    ) -> Result<DatabaseConnection, DatabaseError> {
        let statement = match channel {
            NotificationChannel::Sync => "LISTEN bizra_sync",
            NotificationChannel::Upload => "LISTEN bizra_upload",
        };
        let mut connection = self.open(Arc::clone(&wake), false).await?;
        self.within_connect_timeout(async {
            if !self.is_pooled(&connection.client).await? {
                return Ok(connection.client.batch_execute(statement).await?);
            }
            connection.poller = Some(AbortOnDropHandle::new(tokio::spawn(async move {
                loop {
                    tokio::time::sleep(POLL_INTERVAL).await;
                    wake.notify_one();
                }
            })));
            Ok(())
        })
        .await?;
        Ok(connection)
    }

    /// Describes the server, and changes nothing on it.
    ///
    /// # Errors
    /// If it refuses the connection or does not respond within 5 s per host.
    pub async fn inspect(&self) -> Result<ServerStatus, DatabaseError> {
        self.within_connect_timeout(async {
            let connection = self.open_session(Arc::default()).await?;
            let row = connection.client.query_typed_one(STATUS_QUERY, &[]).await?;
            let status = serde_json::from_str(row.try_get(0)?)?;
            Ok(ServerStatus {
                schema_version: schema_version(&connection.client).await?,
                is_pooled: self.is_pooled(&connection.client).await?,
                ..status
            })
        })
        .await
    }

    /// Whether a pooler in transaction mode is in between. Then a connection changes its server process, or shares it with another.
    async fn is_pooled(&self, client: &Client) -> Result<bool, DatabaseError> {
        let (other, mut pids) = (self.open_session(Arc::default()).await?, Vec::new());
        for client in [&other.client, client, client, client, client] {
            let row = client.query_typed_one("SELECT pg_backend_pid()", &[]).await?;
            pids.push(row.try_get::<_, i32>(0)?);
        }
        Ok(pids[0] == pids[1] || pids[1..].iter().any(|it| *it != pids[1]))
    }

    async fn within_connect_timeout<T>(
        &self,
        work: impl Future<Output = Result<T, DatabaseError>>,
    ) -> Result<T, DatabaseError> {
        let time_limit = SHORT_TIMEOUT * self.config.get_hosts().len().clamp(1, 4) as u32;
        timeout(time_limit, Box::pin(work)).await.map_err(|_| timeout_error(time_limit))?
    }

    async fn open_session(&self, wake: Arc<Notify>) -> Result<DatabaseConnection, DatabaseError> {
        let (client, mut connection) = self.config.connect(self.tls.clone()).await?;
        let driver = AbortOnDropHandle::new(tokio::spawn(async move {
            while let Some(Ok(message)) = poll_fn(|context| connection.poll_message(context)).await
            {
                if let AsyncMessage::Notification(_) = message {
                    wake.notify_one();
                }
            }
        }));
        Ok(DatabaseConnection { client, driver, poller: None })
    }

    async fn open(
        &self,
        wake: Arc<Notify>,
        may_create_schema: bool,
    ) -> Result<DatabaseConnection, DatabaseError> {
        let connect = async {
            let connection = self.open_session(wake).await?;
            connection.client.batch_execute(SESSION_SETTINGS).await?;
            let version = schema_version(&connection.client).await?;
            Ok((connection, version))
        };
        let (mut connection, version) = self.within_connect_timeout(connect).await?;
        if version == 0 && !may_create_schema {
            let reason = "the database lacks the tables of this replica's cluster; correct the URL, restore the database, or \
                restart with cluster.may_leave = true to fill it from the replicas";
            return Err(DatabaseError(reason.to_owned()));
        }
        if version < MIGRATIONS.len() {
            timeout(TABLE_TIMEOUT, migrate_despite_deadlocks(&mut connection.client))
                .await
                .map_err(|_| timeout_error(TABLE_TIMEOUT))??;
        }
        Ok(connection)
    }
}

fn is_on_this_machine(host: &Host) -> bool {
    match host {
        Host::Tcp(name) => {
            name == "localhost" || name.parse().is_ok_and(|it: IpAddr| it.is_loopback())
        }
        Host::Unix(_) => true,
    }
}

fn timeout_error(time_limit: Duration) -> DatabaseError {
    DatabaseError(format!("no response within {} s", time_limit.as_secs()))
}

async fn schema_version(client: &Client) -> Result<usize, tokio_postgres::Error> {
    match client.query_typed_one("SELECT count(*) FROM bizra.migrations", &[]).await {
        Err(error) if error.code() == Some(&SqlState::UNDEFINED_TABLE) => Ok(0),
        row => row?.try_get(0).map(|count: i64| count as usize),
    }
}

/// Running replicas lock the tables in more than one order, so no order of a migration's locks is safe.
async fn migrate_despite_deadlocks(client: &mut Client) -> Result<(), tokio_postgres::Error> {
    for _ in 1..MIGRATION_ATTEMPTS_MAX {
        match migrate(client).await {
            Err(error) if error.code() == Some(&SqlState::T_R_DEADLOCK_DETECTED) => {}
            result => return result,
        }
    }
    migrate(client).await
}

/// Applies the missing migrations in one transaction. Replicas that start together take turns.
async fn migrate(client: &mut Client) -> Result<(), tokio_postgres::Error> {
    let transaction = client.transaction().await?;
    transaction
        .batch_execute(
            "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SET LOCAL search_path = bizra; SET LOCAL lock_timeout = '15s'; \
             SET LOCAL idle_in_transaction_session_timeout = '10s'; SELECT pg_advisory_xact_lock(hashtext('bizra')); \
             DO $$ BEGIN IF to_regnamespace('bizra') IS NULL THEN CREATE SCHEMA bizra; END IF; END $$; \
             CREATE TABLE IF NOT EXISTS migrations (version integer PRIMARY KEY, applied_at timestamptz DEFAULT now())",
        )
        .await?;
    let applied = schema_version(transaction.client()).await?;
    for (version, sql) in (1..).zip(MIGRATIONS).skip(applied) {
        transaction
            .batch_execute(&format!("{sql}; INSERT INTO migrations VALUES ({version})"))
            .await?;
    }
    transaction.batch_execute(FUNCTION_SETTINGS).await?;
    transaction.commit().await
}

/// An open connection, closed on drop. Each method is one round trip and one transaction. After a [`DatabaseError`], a
/// change may or may not have been committed.
#[derive(Debug)]
pub struct DatabaseConnection {
    client: Client,
    driver: AbortOnDropHandle<()>,
    poller: Option<AbortOnDropHandle<()>>,
}

impl DatabaseConnection {
    /// Whether the connection was lost or has timed out.
    pub fn is_closed(&self) -> bool {
        self.client.is_closed() || self.driver.is_finished()
    }

    /// Calls one of the schema's SQL functions.
    pub(crate) async fn call<T: DeserializeOwned>(
        &self,
        function: &'static str,
        argument: &impl Serialize,
        time_limit: Duration,
    ) -> Result<T, DatabaseError> {
        let sql = format!("SELECT coalesce(bizra.{function}($1::jsonb), 'null')::text");
        let argument = serde_json::to_string(argument)?;
        let row =
            timeout(time_limit, self.client.query_typed_one(&sql, &[(&argument, Type::TEXT)]))
                .await;
        let row = row.map_err(|_| self.close_after_timeout(time_limit))??;
        Ok(serde_json::from_str(row.try_get(0)?)?)
    }

    /// Calls one of the SQL functions that also take and return bytes, which would double in size as JSON.
    pub(crate) async fn call_with_bytes<T: DeserializeOwned>(
        &self,
        function: &'static str,
        argument: &impl Serialize,
        bytes: Option<&[u8]>,
        time_limit: Duration,
    ) -> Result<(T, Vec<u8>), DatabaseError> {
        let sql = format!(
            "SELECT coalesce(response, 'null')::text, coalesce(bytes_out, '') FROM bizra.{function}($1::jsonb, $2)"
        );
        let argument = serde_json::to_string(argument)?;
        let parameters: [(&(dyn ToSql + Sync), _); 2] =
            [(&argument, Type::TEXT), (&bytes, Type::BYTEA)];
        let row = timeout(time_limit, self.client.query_typed_one(&sql, &parameters)).await;
        let row = row.map_err(|_| self.close_after_timeout(time_limit))??;
        Ok((serde_json::from_str(row.try_get(0)?)?, row.try_get(1)?))
    }

    /// Rewrites the tables with personal data, so that erased rows leave their files. Other users of a table wait meanwhile.
    pub async fn vacuum_personal_data(&self) -> Result<(), DatabaseError> {
        // Not an SQL function like the other operations, because a function cannot run VACUUM.
        let vacuum = self.client.batch_execute(
            "VACUUM FULL bizra.envelopes, bizra.items, bizra.requests, bizra.stream_chunks",
        );
        let result = timeout(TABLE_TIMEOUT, vacuum).await;
        Ok(result.map_err(|_| self.close_after_timeout(TABLE_TIMEOUT))??)
    }

    /// Closes the connection, because later calls would queue behind the one that timed out.
    fn close_after_timeout(&self, time_limit: Duration) -> DatabaseError {
        self.driver.abort();
        timeout_error(time_limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invalid_url_error_does_not_leak_the_password() {
        for url in [
            "\"postgres://u:hunter2@h/d?a=b\"",
            "jdbc:postgres://u:hunter2@h?a=b",
            "postgres://u:a@hunter2@h",
            "",
        ] {
            assert!(
                !ConnectionSettings::new(url, None).unwrap_err().0.contains("hunter2"),
                "{url}"
            );
        }
    }

    #[test]
    fn remote_hosts_require_tls_unless_disabled() {
        for (url, mode) in [
            ("postgres://localhost/x", SslMode::Disable),
            ("host=/run/postgresql", SslMode::Disable),
            ("postgres://db/x?sslmode=disable", SslMode::Disable),
            ("postgres://db/x", SslMode::Require),
            ("postgres://localhost,db/x?sslmode=prefer", SslMode::Require),
            ("hostaddr=192.0.2.1", SslMode::Require),
            ("postgres://[::1]/x?sslmode=verify-full", SslMode::Require),
        ] {
            assert_eq!(
                ConnectionSettings::new(url, None).unwrap().config.get_ssl_mode(),
                mode,
                "{url}"
            );
        }
    }
}
