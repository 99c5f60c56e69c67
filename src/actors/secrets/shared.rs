//! An account's secrets on a replica: a copy in memory that follows the database. Each account has its own key there.

use std::sync::Arc;

use bizra_cluster::items::{
    Collection, ItemChanges, ItemKind, LOST_SECRETS_ITEM, NewItem, SECRETS_KEY_ITEM, SecretsWrite,
    WRITE_ATTEMPTS_MAX,
};
use bizra_cluster::{Database, DatabaseError};
use bizra_domain::secrets::{AccountSecrets, SecretRow};
use bizra_gates::redaction::Redactor;
use bizra_os::clock;
use bizra_proof::bytes::{from_hex, to_hex};

use super::{Account, LoadedSecrets, Outage};
use crate::actor::run_blocking;
use crate::messages::secrets::SecretsError;

const KIND: ItemKind = ItemKind::Secrets;

#[derive(Debug)]
pub(super) struct CopyState {
    /// Version of the collection that the copy equals; 0 if it may not.
    version: u64,
    /// Whether it may have found secrets that the database lacks.
    was_offline: bool,
    key: [u8; 32],
    /// The configured rules, of which the copy has a clone with `key`.
    rules: Arc<Redactor>,
}

impl From<DatabaseError> for SecretsError {
    fn from(error: DatabaseError) -> Self {
        Self::Unavailable(format!("PostgreSQL: {error}"))
    }
}

/// Brings those of `accounts` up to date that are in memory and not in use.
pub(super) async fn refresh(mut accounts: Vec<Account>) -> Result<(), SecretsError> {
    let version =
        |account: &Account| Some(account.slot.try_lock().ok()?.as_ref()?.copy.as_ref()?.version);
    accounts.retain(|it| version(it).is_some());
    let Some(database) = accounts.first().and_then(|it| it.database.clone()) else { return Ok(()) };
    let stored = database
        .list_versions(KIND, &Vec::from_iter(accounts.iter().map(|it| it.owner.0.clone())))
        .await?;
    for account in accounts {
        match stored.get(&account.owner.0) {
            stored if stored.copied() == version(&account) => {}
            Some(_) => account.update(Outage::GoOn, |_| Ok(())).await?,
            None => *account.slot.lock().await = None,
        }
    }
    Ok(())
}

impl Account {
    /// Describes the fingerprints that were lost when replicas' secrets were merged, unless a file was registered since.
    pub(super) async fn import_warnings(&self) -> Result<Vec<String>, SecretsError> {
        let Some(database) = &self.database else { return Ok(Vec::new()) };
        let items = database.list_items(KIND, &self.owner.0, 0).await?.items;
        let Some(lost) = items.iter().find(|it| it.key == LOST_SECRETS_ITEM) else {
            return Ok(Vec::new());
        };
        let is_renewed = |name: &str| {
            let has_name = |key: &str| is_source(key) && key.rsplit('\n').next() == Some(name);
            items.iter().any(|it| has_name(&it.key) && it.updated_ms > lost.updated_ms)
        };
        let describe = |name: String| match name.as_str() {
            "" => "secrets that rules had found on another replica were forgotten in an upgrade"
                .to_owned(),
            _ => format!(
                "{name} may have had other content on another replica before an upgrade or a failover; register it again"
            ),
        };
        Ok(lost
            .parse_head::<Vec<String>>()?
            .into_iter()
            .filter(|it| !is_renewed(it))
            .map(describe)
            .collect())
    }

    pub(super) async fn update_shared<T: Send + 'static>(
        &self,
        database: &Database,
        outage: Outage,
        mut work: impl Fn(&mut AccountSecrets) -> Result<T, SecretsError> + Send + 'static,
    ) -> Result<T, SecretsError> {
        let mut guard = Arc::clone(&self.slot).lock_owned().await;
        for _ in 0..WRITE_ATTEMPTS_MAX {
            let since = guard.as_ref().and_then(|it| it.copy.as_ref()).map_or(0, |it| it.version);
            let collection = match database.list_items(KIND, &self.owner.0, since).await {
                Err(_) if outage == Outage::GoOn && guard.is_some() => None,
                collection => Some(collection?),
            };
            let version = collection.as_ref().map(|it| it.version);
            let (rules, scope) = (Arc::clone(&self.redactor), self.owner.scope());
            let result;
            (guard, work, result) = run_blocking(move || {
                // Left empty by a panic or an error, so that the next request reads everything again.
                let result = follow(guard.take(), collection, rules, &scope).map(
                    |(mut secrets, copy, mut puts)| {
                        let output = work(&mut secrets);
                        // A removed row becomes null, since a deletion would make every replica read all the others again.
                        puts.extend(
                            secrets
                                .take_changed_rows()
                                .into_iter()
                                .map(|(key, row)| NewItem::new(key, &row)),
                        );
                        *guard = Some(LoadedSecrets {
                            secrets,
                            copy: Some(CopyState { version: 0, ..copy }),
                        });
                        (output, puts)
                    },
                );
                (guard, work, result)
            })
            .await;
            let (output, puts) = result?;
            let sources = puts.iter().filter(|it| is_source(&it.key));
            let sources = Vec::from_iter(sources.map(|it| (it.key.clone(), it.head.clone())));
            let written = match version {
                Some(version) if puts.is_empty() => Ok(Some(version)),
                Some(version) => {
                    let changes = ItemChanges { puts, ..ItemChanges::default() };
                    database.write_items(KIND, &self.owner.0, version, changes).await.map_err(Some)
                }
                None => Err(None),
            };
            let Some(copy) = guard.as_mut().and_then(|it| it.copy.as_mut()) else { continue };
            match written {
                Ok(None) => continue,
                Ok(Some(version)) => {
                    (copy.version, copy.was_offline) = (version, false);
                    for (key, head) in sources {
                        let (owner, secrets_key) = (self.owner.0.clone(), key_item(copy.key).head);
                        database.remember_secrets(SecretsWrite {
                            owner,
                            key,
                            head,
                            secrets_key,
                            version,
                        });
                    }
                }
                Err(Some(error)) if outage == Outage::Fail => {
                    *guard = None;
                    return Err(error.into());
                }
                Err(_) => copy.was_offline = true,
            }
            return output;
        }
        Err(DatabaseError::contention().into())
    }
}

fn is_source(item_key: &str) -> bool {
    item_key.starts_with("source/")
}

fn key_item(key: [u8; 32]) -> NewItem {
    NewItem::new(SECRETS_KEY_ITEM, &to_hex(&key))
}

/// Applies what the database has returned, if anything, to the `loaded` copy. Also returns the item of a new account's key.
fn follow(
    loaded: Option<LoadedSecrets>,
    collection: Option<Collection>,
    rules: Arc<Redactor>,
    scope: &str,
) -> Result<(AccountSecrets, CopyState, Vec<NewItem>), SecretsError> {
    let is_complete = collection.as_ref().is_some_and(|it| it.is_complete);
    let (mut stored_key, mut rows) = (None, Vec::new());
    for item in collection.into_iter().flat_map(|it| it.items) {
        match item.key.as_str() {
            SECRETS_KEY_ITEM => {
                stored_key = Some(
                    from_hex(&item.parse_head::<String>()?)
                        .map_err(|it| SecretsError::Unavailable(it.to_string()))?,
                )
            }
            LOST_SECRETS_ITEM => {}
            _ => rows.push((item.key.clone(), item.parse_head::<Option<SecretRow>>()?)),
        }
    }
    let mut loaded = loaded.and_then(|it| Some((it.secrets, it.copy?)));
    if let Some((mut secrets, copy)) = loaded.take_if(|_| !is_complete) {
        if !Arc::ptr_eq(&copy.rules, &rules) {
            secrets.set_redactor(&Arc::new(rules.with_key(copy.key)));
        }
        secrets.apply_rows(rows);
        return Ok((secrets, CopyState { rules, ..copy }, Vec::new()));
    }
    let mut key = stored_key.unwrap_or_default();
    if stored_key.is_none() {
        getrandom::fill(&mut key).map_err(|it| SecretsError::Unavailable(it.to_string()))?;
    }
    let mut secrets = AccountSecrets::new(
        Arc::new(rules.with_key(key)),
        scope,
        rows.into_iter().filter_map(|it| it.1).collect(),
    );
    let unsaved = loaded.filter(|(_, copy)| copy.was_offline && copy.key == key);
    unsaved.iter().for_each(|(earlier, _)| secrets.remember_from(earlier, clock::now_ms()));
    let puts = Vec::from_iter(stored_key.is_none().then(|| key_item(key)));
    Ok((secrets, CopyState { version: 0, was_offline: unsaved.is_some(), key, rules }, puts))
}
