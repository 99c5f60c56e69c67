//! Endpoints that export an account's data, and remove the account with all its data.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use axum::http::header::{CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use bizra_api::conversations::{ConversationContent, ConversationSummary};
use bizra_api::envelope::EraseEnvelopesResponse;
use bizra_api::ledger::{ApiKeyStatus, KeyUsageReport};
use bizra_api::memory::ShareResponse;
use bizra_api::preferences::UserPreferencesResponse;
use bizra_domain::conversation::ConversationError;
use bizra_domain::envelope_search::{EnvelopeSearch, SearchScope};
use bizra_domain::ledger::{
    Account, ApiKeyManagementError, KeyChange, KeyName, RETENTION_DAYS, ledger_account_name,
};
use bizra_domain::pattern::document::{DocumentSelection, DocumentSummary};
use bizra_domain::personal_data::RemovedAccount;
use bizra_domain::preference::{PreferenceSubjectId, PreferencesToDelete};
use bizra_domain::rate::ClientIdentity;
use bizra_domain::request_record::RequestRecord;
use bizra_os::clock;
use bizra_proof::bundle::ProofBundle;
use bizra_proof::envelope::log::EnvelopesToErase;
use bizra_proof::question::Salt;
use futures_util::stream;
use serde::{Deserialize, Serialize};
use utoipa::IntoParams;
use utoipa_axum::routes;

use crate::http::app::{AppState, IdentifiedClient, RequestDeadline};
use crate::http::bundle::{bundle_from_log_entry, with_inclusion_proof};
use crate::http::envelope::{erase_from_store, erase_prompt_cache, find_log_entry, nothing_erased};
use crate::http::envelope_search::{CURSOR_MAX, run_search};
use crate::http::error::{ApiError, store_error};
use crate::http::ledger::managed_account;
use crate::http::preferences::load_preferences;
use crate::http::request_records::{PAGE_MAX, read_page};
use crate::http::router::{
    AccessClass, CALLER, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group,
};
use crate::messages::addr::Deadline;
use crate::messages::ledger::UsageLedgerError;
use crate::messages::personal_data::{cached_conversations_of, wait_for_running_requests};
use crate::messages::request_records::RecordScope;

/// Version of the export format. Adding a field or a record type does not change it.
const EXPORT_VERSION: u32 = 1;

/// Number of envelopes that an export lists at a time.
const ENVELOPES_PER_PAGE: usize = 100;

/// Timeout for one read of an export. The whole download has none, because its duration depends on the client.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Privileged,
            RateLimitClass::Privileged,
            RouteTimeoutKind::Request,
            [routes!(export_account)],
        )
        .allow_api_keys(),
        // Rewriting a large store can take as long as a long generation.
        route_group(
            AccessClass::Privileged,
            RateLimitClass::Privileged,
            RouteTimeoutKind::Generate,
            [routes!(remove_account)],
        ),
    ]
}

/// Path parameter that names an account.
#[derive(Debug, Deserialize, IntoParams)]
struct AccountPathParams {
    /// Name of the account.
    #[param(pattern = "^[A-Za-z0-9_-]{1,64}$", example = "carol")]
    name: String,
}

/// Parses the name of an account; that of a single key is an error.
fn account_name(path: Result<Path<AccountPathParams>, PathRejection>) -> Result<String, ApiError> {
    let name = KeyName::parse(&path?.0.name).ok().filter(|it| it.label.is_none());
    name.map(|it| it.account).ok_or_else(|| {
        let error = "an account name must be 1 to 64 letters, digits, `_` or `-`";
        ApiError::bad_request("INVALID_FIELD", error)
    })
}

/// Exports an account's data.
///
/// Streams JSON Lines. The `type` of each record is `account`, `usage`, `preferences`, `conversation`, `document`,
/// `share`, `envelope` or `end`. A download whose last record is not `end` is incomplete. The caller must be the node's owner, or
/// have a key of this account that has no limits of its own.
#[utoipa::path(
    get,
    path = "/api/v1/accounts/{name}/export",
    params(AccountPathParams),
    responses(
        (status = 200, description = "One JSON object per line.", content(("application/x-ndjson"))),
        (status = 404, description = "Account not found."),
    ),
)]
async fn export_account(
    State(app): State<AppState>,
    IdentifiedClient(client): IdentifiedClient,
    path: Result<Path<AccountPathParams>, PathRejection>,
) -> Result<Response, ApiError> {
    let name = account_name(path)?;
    let account = managed_account(&app, client, &name).await?;
    let pending = vec![
        ExportStep::End,
        ExportStep::ListRequests { before: None },
        ExportStep::ListEnvelopes { before: CURSOR_MAX },
        ExportStep::ListDocuments,
        ExportStep::ListConversations,
        ExportStep::Preferences,
        ExportStep::Usage,
        ExportStep::Account,
    ];
    let export = Export { app, client, account, pending, records: 0 };
    let lines = stream::try_unfold(export, async |mut export: Export| {
        let (accounts, client) = (export.app.handles.accounts.clone(), export.client);
        let line = accounts.run_until_revoked(client, export.next_line());
        match CALLER.clone().run_as_caller(line).await {
            Ok(line) => Ok(line.map(|line| (line, export))),
            // The status has been sent, so the error can only break the connection.
            Err(error) => {
                let reason = error.log_only_reason();
                tracing::warn!(code = error.code(), reason, "the export of an account failed");
                Err(std::io::Error::other(error.code()))
            }
        }
    });
    let disposition = format!("attachment; filename=\"{name}.jsonl\"");
    let headers = [
        (CONTENT_TYPE, "application/x-ndjson"),
        (CONTENT_DISPOSITION, disposition.as_str()),
        (CACHE_CONTROL, "no-store"),
    ];
    Ok((headers, Body::from_stream(lines)).into_response())
}

/// One line of an export; see `docs/personal-data.md`.
#[derive(Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
enum ExportRecord {
    Account { version: u32, exported_ms: i64, account: Box<ApiKeyStatus> },
    Usage(KeyUsageReport),
    Preferences(UserPreferencesResponse),
    Conversation { id: String, updated_ms: i64, content: ConversationContent },
    Document { name: String, added_ms: i64, text: String },
    Share(ShareResponse),
    Envelope { bundle: Box<ProofBundle>, salt: Option<Salt> },
    Request(Box<RequestRecord>),
    End { records: u64 },
}

/// A read that yields at most one record of an export, or further steps.
enum ExportStep {
    Account,
    Usage,
    Preferences,
    ListConversations,
    Conversation(ConversationSummary),
    ListDocuments,
    Document(DocumentSummary),
    Share(ShareResponse),
    ListEnvelopes { before: u64 },
    Envelope { id: String },
    ListRequests { before: Option<u64> },
    Request(Box<RequestRecord>),
    End,
}

/// A running export. It reads a record only when the client is ready for it, which bounds its memory.
struct Export {
    app: AppState,
    client: ClientIdentity,
    account: Account,
    /// A stack, with the next step on top.
    pending: Vec<ExportStep>,
    /// Number of records so far.
    records: u64,
}

impl Export {
    /// Returns the next line with its line feed, or `None` after the last.
    async fn next_line(&mut self) -> Result<Option<Vec<u8>>, ApiError> {
        while let Some(step) = self.pending.pop() {
            let Some(record) = Box::pin(self.run_step(step)).await? else { continue };
            let mut line = serde_json::to_vec(&record)
                .map_err(|error| ApiError::internal(error.to_string()))?;
            line.push(b'\n');
            self.records += 1;
            return Ok(Some(line));
        }
        Ok(None)
    }

    /// Returns `None` for a step that only lists items, and for an item that was deleted after it was listed.
    async fn run_step(&mut self, step: ExportStep) -> Result<Option<ExportRecord>, ApiError> {
        let app = &self.app;
        let handles = &app.handles;
        let deadline = Deadline::after(READ_TIMEOUT);
        // Not the account's name: an earlier key of that name may have been another person's.
        let owner = self.account.storage_id();
        Ok(match step {
            ExportStep::Account => Some(ExportRecord::Account {
                version: EXPORT_VERSION,
                exported_ms: clock::now_ms(),
                account: Box::new(handles.accounts.account_status(&self.account)),
            }),
            ExportStep::Usage => {
                let account = self.account.ledger_account();
                let usage =
                    handles.ledger.account_usage(deadline, account, RETENTION_DAYS).await??;
                Some(ExportRecord::Usage(usage))
            }
            ExportStep::Preferences => {
                let subject = PreferenceSubjectId::from_api_key_name(Some(&self.account.name));
                Some(ExportRecord::Preferences(load_preferences(app, deadline, subject).await?))
            }
            ExportStep::ListConversations => {
                let summaries = handles.store.account_conversations(deadline, owner).await??;
                self.pending.extend(summaries.into_iter().rev().map(ExportStep::Conversation));
                None
            }
            ExportStep::Conversation(ConversationSummary { id, updated_ms, .. }) => {
                match handles.store.read_conversation(deadline, vec![owner], id.clone()).await? {
                    Err(ConversationError::NotFound) => None,
                    saved => {
                        Some(ExportRecord::Conversation { id, updated_ms, content: saved?.content })
                    }
                }
            }
            ExportStep::ListDocuments => {
                let listing = handles.pattern_memory.list_documents(deadline, owner).await??;
                self.pending.extend(
                    listing.shares.into_iter().rev().map(|it| ExportStep::Share(it.0.into())),
                );
                self.pending.extend(listing.documents.into_iter().rev().map(ExportStep::Document));
                None
            }
            ExportStep::Document(DocumentSummary { name, added_at_ms, .. }) => {
                let text =
                    handles.pattern_memory.read_document(deadline, owner, name.clone()).await??;
                text.map(|text| ExportRecord::Document { name, added_ms: added_at_ms, text })
            }
            ExportStep::Share(share) => Some(ExportRecord::Share(share)),
            ExportStep::ListEnvelopes { before } => {
                let search = EnvelopeSearch {
                    scope: SearchScope::Client(owner),
                    text: String::new(),
                    before,
                    limit: ENVELOPES_PER_PAGE,
                };
                let page = run_search(app, deadline, search).await?;
                self.pending.extend(page.next.map(|before| ExportStep::ListEnvelopes { before }));
                let stored = page.matches.into_iter().rev().filter_map(|it| it.envelope);
                self.pending.extend(stored.map(|it| ExportStep::Envelope { id: it.id }));
                None
            }
            ExportStep::Envelope { id } => {
                let entry = find_log_entry(app, deadline, self.client, Ok(Path(id))).await?;
                let id = entry.summary.id;
                let Some(mut bundle) = bundle_from_log_entry(entry) else { return Ok(None) };
                // Outside the bundle, so that whoever is given a bundle cannot test guesses of the prompt.
                let salt = bundle.salt.take();
                let bundle = Box::new(with_inclusion_proof(app, deadline, id, bundle).await?);
                Some(ExportRecord::Envelope { bundle, salt })
            }
            ExportStep::ListRequests { before } => {
                let scope = RecordScope::Account(owner);
                let page =
                    read_page(app, deadline, scope, Box::default(), before, PAGE_MAX).await?;
                self.pending
                    .extend(page.next.map(|it| ExportStep::ListRequests { before: Some(it) }));
                self.pending.extend(
                    page.ended.into_iter().rev().map(|it| ExportStep::Request(Box::new(it))),
                );
                None
            }
            ExportStep::Request(record) => Some(ExportRecord::Request(record)),
            ExportStep::End => {
                // A removal during the export has made it skip data, so it must not look complete.
                managed_account(app, self.client, &self.account.name).await?;
                Some(ExportRecord::End { records: self.records })
            }
        })
    }
}

/// Removes an account with all its data.
///
/// Revokes the account's keys, deletes its conversations, documents, preferences, fingerprints of secrets and the
/// content of its envelopes, and compacts the database, on all replicas. This includes the data of earlier keys of the same name, even if there is no
/// such account. Usage totals, audit records and the hashes of envelopes remain. After an error, repeat the request.
#[utoipa::path(
    delete,
    path = "/api/v1/accounts/{name}",
    params(AccountPathParams),
    responses(
        (status = 200, body = EraseEnvelopesResponse),
        (status = 404, description = "The node has no account and no data of this name."),
        (status = 507, description = "Insufficient disk space to compact the store (`DISK_FULL`)."),
    ),
)]
async fn remove_account(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    IdentifiedClient(client): IdentifiedClient,
    path: Result<Path<AccountPathParams>, PathRejection>,
) -> Result<Json<EraseEnvelopesResponse>, ApiError> {
    let name = account_name(path)?;
    let handles = &app.handles;
    if let Some(cluster) = &handles.cluster {
        // Another replica may have just created the account, or a key for it.
        cluster.sync(deadline).await??;
    }
    let account = handles.accounts.find(&name).await?;
    let is_member = account.as_ref().is_some_and(|it| it.limits.member.is_some());
    // Revoking the limits of a federation member would delete their record too early.
    if account.is_some() && !is_member {
        let key_name = KeyName { account: name.clone(), label: None };
        handles.ledger.change_key(deadline, client, key_name, KeyChange::Revoke).await??;
    }
    let removed = RemovedAccount {
        account: account
            .as_ref()
            .map_or_else(|| ledger_account_name(&name), Account::ledger_account),
        storage_id: account.as_ref().map(Account::storage_id),
        name: (!is_member).then(|| name.clone()),
    };
    let (response, had_data) = erase_account_data(&app, deadline, removed).await?;
    if account.is_some() {
        // Last, because a repetition needs the record to find the data.
        match handles.ledger.remove_account(deadline, name).await? {
            Ok(()) | Err(UsageLedgerError::Key(ApiKeyManagementError::Unknown)) => {}
            Err(error) => return Err(error.into()),
        }
    } else if !had_data {
        let error = format!(
            "account not found: {name:?}; no data of that name is left either; to list the accounts, run: bizra keys"
        );
        return Err(nothing_erased(error, &response));
    }
    Ok(Json(response))
}

/// Deletes an account's data and compacts the store. Also returns whether there was any.
///
/// Compacts even if there was none, since free pages can hold what an earlier revocation deleted.
async fn erase_account_data(
    app: &AppState,
    deadline: Deadline,
    removed: RemovedAccount,
) -> Result<(EraseEnvelopesResponse, bool), ApiError> {
    let handles = &app.handles;
    let account = removed.account.clone();
    wait_for_running_requests(&handles.accounts, &account).await;
    app.resumable_streams().forget_ended(&EnvelopesToErase::Owner(account.clone()));
    let conversations = handles.store.account_conversations(deadline, account.clone()).await??;
    let mut had_data = !conversations.is_empty();
    if let Some(subject) = removed.preference_subject() {
        let all = PreferencesToDelete::All;
        had_data |= handles.preferences.forget(deadline, subject, all).await?? > 0;
    }
    handles.secrets.erase_account(deadline, account.clone()).await??;
    handles.request_records.erase_account(deadline, account.clone()).await?.map_err(store_error)?;
    let response = if let Some(cluster) = &handles.cluster {
        cluster.erase_account(deadline, removed).await??
    } else {
        let cached = cached_conversations_of(removed.storage_id.as_deref());
        erase_prompt_cache(app, deadline, cached).await?;
        // The pattern memory deletes the documents of earlier keys by itself.
        if let Some(storage_id) = removed.storage_id {
            handles
                .pattern_memory
                .forget_documents(deadline, DocumentSelection::Account(storage_id))
                .await??;
        }
        let has_answered = handles.envelope.has_answered(deadline, account.clone()).await??;
        erase_from_store(app, deadline, EnvelopesToErase::Owner(account), has_answered).await?
    };
    had_data |= response.erased > 0;
    Ok((response, had_data))
}
