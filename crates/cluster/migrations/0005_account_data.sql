-- The accounts' data moves into the database, accounts are synced in pages, and the owner's token becomes hashes (ADR 43).

-- Each replica has its own token, and accepts those of the others by their SHA-256. Replicas of earlier releases need one token in
-- clear, which is kept only while one of them is live.
CREATE FUNCTION hash_token(token text) RETURNS text LANGUAGE sql AS $$
    SELECT encode(sha256(convert_to(token, 'UTF8')), 'hex')
$$;
ALTER TABLE cluster_info ALTER COLUMN owner_token DROP NOT NULL, ADD COLUMN token_hashes text[] NOT NULL DEFAULT '{}';
UPDATE cluster_info SET token_hashes = ARRAY[hash_token(owner_token)];
ALTER TABLE replicas ADD COLUMN needs_clear_token boolean NOT NULL DEFAULT true;

-- Changes with a failover or a restore, after which the latest writes may be lost, and also with a restart.
CREATE FUNCTION server_id() RETURNS text LANGUAGE sql STABLE AS $$
    SELECT extract(epoch FROM pg_postmaster_start_time()) || '/' || 'api_keys'::regclass::oid
$$;
ALTER TABLE cluster_info ADD COLUMN server text, ADD COLUMN server_since timestamptz NOT NULL DEFAULT '-infinity';
-- Null for no limit.
ALTER TABLE replicas ADD COLUMN grace interval;

-- Replicas whose data from before this migration has been imported. A backup of one must not bring deleted data back.
CREATE TABLE imports (replica text PRIMARY KEY);

ALTER TABLE quotas ADD COLUMN has_waiters boolean NOT NULL DEFAULT false;
ALTER TABLE logs ADD COLUMN running jsonb NOT NULL DEFAULT '[]', ADD COLUMN orders jsonb NOT NULL DEFAULT '[]';
CREATE INDEX ON api_keys (name COLLATE "C") WHERE record IS NOT NULL;

-- The items of one kind that one account has. A write names the version that it is based on.
CREATE TABLE collections (
    kind text,
    owner text COLLATE "C",
    -- Unix microseconds. A counter would repeat numbers after a failover.
    version bigint NOT NULL,
    -- Version of the last deletion, or the first on this server. Whoever knows only an earlier one needs the whole list.
    floor bigint NOT NULL,
    server text NOT NULL DEFAULT server_id(),
    PRIMARY KEY (kind, owner)
) WITH (fillfactor = 70);

CREATE TABLE items (
    kind text,
    owner text COLLATE "C",
    key text COLLATE "C",
    version bigint NOT NULL,
    -- Erasures that were requested before this do not cover the item.
    created_ms bigint NOT NULL,
    updated_ms bigint NOT NULL,
    -- JSON as text, because jsonb rejects NUL characters. Listed with the item.
    head text NOT NULL,
    body bytea,
    -- Lower-case text for searches.
    search text,
    tags text[] NOT NULL,
    PRIMARY KEY (kind, owner, key)
);
CREATE INDEX ON items (kind, owner, version);
CREATE INDEX ON items (updated_ms) WHERE kind = 'conversations';
CREATE INDEX ON items (updated_ms) WHERE head = 'null';
CREATE INDEX ON items (created_ms) WHERE kind = 'documents' AND key LIKE '.chats/%';
CREATE INDEX ON items USING gin (tags) WHERE kind = 'shares';

CREATE FUNCTION raise_floors() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    now bigint := now_us();
BEGIN
    UPDATE collections SET (version, floor) = (greatest(version + 1, now), greatest(version + 1, now))
    WHERE (kind, owner) IN (SELECT kind, owner FROM deleted);
    RETURN NULL;
END $$;
CREATE TRIGGER raise_floors AFTER DELETE ON items REFERENCING OLD TABLE AS deleted EXECUTE FUNCTION raise_floors();

CREATE VIEW orphaned_attachments AS
SELECT kind, owner, key, created_ms FROM items attachment
WHERE kind = 'documents' AND key LIKE '.chats/%' AND NOT EXISTS (
    SELECT FROM items WHERE (kind, owner, key) = ('conversations', attachment.owner, split_part(attachment.key, '/', 2)));

CREATE TABLE requests (
    -- End of the request, in Unix microseconds.
    sequence bigint,
    replica text,
    owner text NOT NULL,
    record text NOT NULL,
    PRIMARY KEY (sequence, replica)
);
CREATE INDEX ON requests (owner, sequence);

-- The last links of each conversation's hash chain.
CREATE TABLE turns (
    conversation text,
    turn bigint,
    previous text,
    envelope bytea NOT NULL,
    content_hash text NOT NULL,
    claimed_at timestamptz DEFAULT now(),
    PRIMARY KEY (conversation, turn)
);
CREATE INDEX ON turns (claimed_at);

-- Resumable responses.
CREATE TABLE streams (
    owner text,
    id text,
    -- Random, and new for each response with this id.
    recording text NOT NULL UNIQUE,
    head text,
    envelope text,
    is_ended boolean NOT NULL DEFAULT false,
    started_at timestamptz NOT NULL DEFAULT now(),
    touched_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (owner, id)
);
CREATE TABLE stream_chunks (
    recording text REFERENCES streams (recording) ON DELETE CASCADE,
    start bigint,
    bytes bytea NOT NULL,
    PRIMARY KEY (recording, start)
);

CREATE TABLE sign_in_codes (
    digest text PRIMARY KEY,
    token_version bigint NOT NULL,
    expires_at timestamptz NOT NULL,
    -- A standby may have missed that the code was used.
    server text NOT NULL DEFAULT server_id()
);

-- Tokens

-- Revokes all tokens. Earlier releases send the new one.
CREATE OR REPLACE FUNCTION put_token(request jsonb) RETURNS jsonb LANGUAGE sql AS $$
    UPDATE cluster_info SET (owner_token, token_hashes, token_version, revision) = (request #>> '{}',
        array_remove(ARRAY[hash_token(request #>> '{}')], NULL), greatest(token_version + 1, now_us()), revision + 1);
    NOTIFY bizra_sync;
    SELECT NULL::jsonb
$$;

-- Adds tokens to those of their version, or replaces those of an earlier one. Returns whether it replaced them.
CREATE FUNCTION add_tokens(request jsonb) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    version bigint := request ->> 'version';
    hashes text[] := ARRAY(SELECT jsonb_array_elements_text(request -> 'hashes'));
    old cluster_info;
BEGIN
    SELECT * INTO old FROM cluster_info FOR UPDATE;
    IF version > old.token_version THEN
        UPDATE cluster_info SET (owner_token, token_hashes, token_version, revision) = (NULL, hashes, version, revision + 1);
    ELSIF version = old.token_version AND NOT old.token_hashes @> hashes THEN
        UPDATE cluster_info SET (token_hashes, revision) = (ARRAY(SELECT DISTINCT unnest(token_hashes || hashes)), revision + 1);
    ELSE
        RETURN 'false';
    END IF;
    NOTIFY bizra_sync;
    RETURN to_jsonb(version > old.token_version);
END $$;

CREATE FUNCTION put_sign_in_code(request jsonb) RETURNS jsonb LANGUAGE sql AS $$
    INSERT INTO sign_in_codes
    SELECT request ->> 'digest', token_version, now() + (request ->> 'seconds')::integer * interval '1 s' FROM cluster_info
    ON CONFLICT DO NOTHING;
    DELETE FROM sign_in_codes WHERE digest NOT IN (SELECT digest FROM sign_in_codes ORDER BY expires_at DESC LIMIT 16);
    SELECT NULL::jsonb
$$;

CREATE FUNCTION redeem_sign_in_code(request jsonb) RETURNS jsonb LANGUAGE sql AS $$
    WITH code AS (DELETE FROM sign_in_codes WHERE digest = request #>> '{}' RETURNING *)
    SELECT to_jsonb(EXISTS (SELECT FROM code JOIN cluster_info USING (token_version) WHERE expires_at > now() AND code.server = server_id()))
$$;

-- Accounts and leases

CREATE OR REPLACE FUNCTION register(request jsonb) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    me text := request ->> 'replica';
    cluster_id text;
    my_epoch bigint;
    key jsonb;
BEGIN
    IF getdatabaseencoding() NOT IN ('UTF8', 'SQL_ASCII') THEN
        RAISE 'the database has the encoding %; create it with UTF8', getdatabaseencoding();
    END IF;
    INSERT INTO cluster_info DEFAULT VALUES ON CONFLICT DO NOTHING;
    SELECT id INTO cluster_id FROM cluster_info FOR UPDATE;
    IF cluster_id <> request ->> 'cluster' AND NOT (request ->> 'is_joining')::boolean THEN
        RAISE 'the database belongs to another cluster; correct the URL, or restart with cluster.may_leave = true to join it';
    END IF;
    IF EXISTS (SELECT FROM envelopes WHERE id = (request ->> 'first_envelope')::bytea AND replica <> me) THEN
        RAISE 'this data directory is a copy of another replica from before it joined, so its usage would count twice; use an empty one';
    END IF;
    FOR key IN SELECT jsonb_array_elements(request -> 'keys') LOOP
        CONTINUE WHEN EXISTS (SELECT FROM api_keys WHERE digest = key ->> 'digest');
        CONTINUE WHEN put_key(key) = '"stored"';
        IF cluster_id IS DISTINCT FROM request ->> 'cluster' THEN
            RAISE 'this node and the other replicas have different API keys named %; run bizra accounts remove on them, or on this node while it runs alone',
                key ->> 'name';
        END IF;
    END LOOP;
    UPDATE cluster_info SET (server, server_since) = (server_id(), CASE WHEN server IS NULL THEN server_since ELSE now() END)
    WHERE server IS DISTINCT FROM server_id();
    IF request ? 'owner_token' THEN
        UPDATE cluster_info SET owner_token = request ->> 'owner_token'
        WHERE owner_token IS NULL AND hash_token(request ->> 'owner_token') = ANY (token_hashes);
    ELSIF cluster_id IS DISTINCT FROM request ->> 'cluster' THEN
        -- After a rotation, the token may be a revoked one from a backup. The node then makes a new one.
        PERFORM add_tokens(jsonb_build_object('version', 0, 'hashes', ARRAY[request ->> 'token_hash']));
    END IF;
    INSERT INTO replicas AS old (id, name, needs_clear_token, grace)
    VALUES (me, request ->> 'name', request ? 'owner_token', (request ->> 'grace_seconds')::bigint * interval '1 s')
    ON CONFLICT (id) DO UPDATE
    SET (name, epoch, seen_at, needs_clear_token, grace) = (excluded.name, old.epoch + 1, now(), excluded.needs_clear_token, excluded.grace)
    RETURNING epoch INTO my_epoch;
    INSERT INTO logs (replica, last_erasure) SELECT me, coalesce(max(id), 0) FROM erasures ON CONFLICT DO NOTHING;
    RETURN (
        SELECT jsonb_build_object('cluster', cluster_id, 'epoch', my_epoch, 'revision', revision, 'last_erasure', last_erasure,
            'tokens', jsonb_build_object('version', token_version, 'hashes', token_hashes))
        FROM cluster_info, logs WHERE replica = me);
END $$;

-- Stores the accounts that the database has never had, unless their name is taken, and returns the state of each.
CREATE FUNCTION import_accounts(request jsonb) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    key jsonb;
BEGIN
    FOR key IN SELECT jsonb_array_elements(request) LOOP
        CONTINUE WHEN EXISTS (SELECT FROM api_keys WHERE digest = key ->> 'digest');
        PERFORM put_key(key);
    END LOOP;
    RETURN to_jsonb(ARRAY(
        SELECT jsonb_build_array(r.name, digest, record)
        FROM jsonb_to_recordset(request) AS r (name text, digest text) LEFT JOIN api_keys USING (digest)));
END $$;

CREATE FUNCTION scan_accounts(request jsonb) RETURNS jsonb LANGUAGE sql AS $$
    SELECT to_jsonb(ARRAY(
        SELECT jsonb_build_array(name, digest, record) FROM api_keys
        WHERE record IS NOT NULL AND name COLLATE "C" > request ->> 'after'
        ORDER BY name COLLATE "C" LIMIT (request ->> 'limit')::integer))
$$;

DROP FUNCTION sync_keys_and_quotas;
CREATE OR REPLACE FUNCTION sync(request jsonb) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    me text := request ->> 'replica';
    today integer := request ->> 'day';
    is_stopping boolean := request ->> 'is_stopping';
    may_release boolean := request ->> 'may_release';
    known_revision bigint := request #>> '{cursor,revision}';
    -- Null from earlier releases, which get all accounts and a token in clear.
    accounts_max integer := request ->> 'accounts_max';
    -- Transactions commit out of order, so the cursor is the oldest one that was still running at the last sync.
    since xid8 := request #>> '{cursor,xmin}';
    must_wake_others boolean := request ->> 'is_urgent';
    live text[];
    token text;
BEGIN
    -- Before the replica's row, which is the order in which `register` locks them.
    IF accounts_max IS NULL AND EXISTS (SELECT FROM cluster_info WHERE owner_token IS NULL) THEN
        token := translate(encode(sha256(uuid_send(gen_random_uuid()) || uuid_send(gen_random_uuid())), 'base64'), '+/=', '-_');
        UPDATE cluster_info SET (owner_token, token_hashes, revision) = (token, token_hashes || hash_token(token), revision + 1)
        WHERE owner_token IS NULL;
        must_wake_others := true;
    ELSIF accounts_max IS NOT NULL THEN
        UPDATE cluster_info SET owner_token = NULL WHERE owner_token IS NOT NULL
            AND NOT EXISTS (SELECT FROM replicas WHERE needs_clear_token AND seen_at > now() - interval '1 min');
    END IF;
    UPDATE replicas SET (seen_at, is_stopped, revision) = (now(), (request ->> 'is_stopped')::boolean, known_revision)
    WHERE id = me AND epoch = (request ->> 'epoch')::bigint;
    IF NOT FOUND THEN
        RAISE 'another connection has registered as this replica; give each replica its own data directory';
    END IF;
    IF (request #>> '{cursor,table_oid}')::bigint NOT IN (0, 'api_keys'::regclass::bigint)
        OR known_revision > (SELECT revision FROM cluster_info) THEN
        RAISE 'the database was restored from a backup';
    END IF;
    IF request @? '$.reports[*].lease' THEN
        PERFORM pg_advisory_xact_lock('quotas'::regclass::bigint);
    END IF;

    WITH reports AS (
        SELECT r.*, own.*, CASE WHEN greatest(lease, needed) > held THEN greatest(held,
            coalesce(budget, (SELECT CASE WHEN k.account = r.account THEN tokens_per_day ELSE (key_budgets ->> r.account)::bigint END
                FROM api_keys k WHERE k.account = split_part(r.account, '/', 1) AND record IS NOT NULL))
            - (SELECT coalesce(sum(greatest(q.granted, q.spent)), 0) FROM quotas q
               WHERE (q.day, q.account) = (r.day, r.account) AND replica <> me)) ELSE held END AS ceiling
        FROM jsonb_to_recordset(request -> 'reports')
                AS r (day integer, account text, spent bigint, requests bigint, lease bigint, needed bigint, budget bigint),
            LATERAL (SELECT coalesce(sum(granted), 0) AS held, coalesce(bool_or(has_waiters), false) AS had_waiters FROM quotas q
                     WHERE (q.day, q.account, replica) = (r.day, r.account, me)) AS own
    ), decided AS (
        SELECT *, coalesce(needed > ceiling, false) AS has_waiters,
            CASE WHEN target > held THEN least(target, ceiling) WHEN target < held AND may_release THEN target ELSE held END AS granted
        FROM (SELECT *, CASE WHEN needed <= ceiling THEN greatest(lease, needed) ELSE lease END AS target FROM reports) AS targets
    ), stored AS (
        INSERT INTO quotas AS old (day, account, replica, granted, spent, requests, has_waiters)
        SELECT day, account, me, granted, spent, requests, has_waiters FROM decided
        ON CONFLICT (day, account, replica) DO UPDATE
        SET (granted, spent, requests, has_waiters, changed_by) = (excluded.granted, greatest(old.spent, excluded.spent),
            old.requests + excluded.requests, excluded.has_waiters, excluded.changed_by)
    )
    SELECT must_wake_others OR bool_or(has_waiters AND NOT had_waiters OR granted < held AND EXISTS (
        SELECT FROM quotas q WHERE (q.day, q.account) = (d.day, d.account) AND q.has_waiters AND replica <> me))
    INTO must_wake_others FROM decided d;
    IF is_stopping AND may_release THEN
        UPDATE quotas SET (granted, has_waiters, changed_by) = (0, false, DEFAULT)
        WHERE day >= today AND replica = me AND (granted > 0 OR has_waiters);
    END IF;
    IF must_wake_others THEN
        NOTIFY bizra_sync;
    END IF;

    live := ARRAY(SELECT id FROM replica_states WHERE state = 'live' ORDER BY id);
    IF to_jsonb(live) <> request #> '{cursor,live}' THEN
        since := '0';
    END IF;
    RETURN (
        WITH page AS (
            SELECT * FROM api_keys WHERE revision > known_revision AND (known_revision > 0 OR record IS NOT NULL)
            ORDER BY revision LIMIT accounts_max)
        SELECT jsonb_build_object(
            'cursor', jsonb_build_object(
                'revision', coalesce((SELECT max(page.revision) FROM page HAVING count(*) = accounts_max), revision),
                'live', live, 'table_oid', 'api_keys'::regclass::bigint,
                'xmin', pg_snapshot_xmin(pg_current_snapshot())::text::bigint),
            'token_version', token_version,
            'updates', ARRAY(
                SELECT jsonb_build_object('day', day, 'account', account) || to_jsonb(sums)
                FROM (SELECT day, account FROM quotas
                      WHERE day >= today AND changed_by >= since AND (replica <> me OR since = '0' AND (granted > 0 OR has_waiters))
                      UNION SELECT day, account
                      FROM jsonb_to_recordset(request -> 'reports') AS r (day integer, account text, lease bigint)
                      WHERE lease IS NOT NULL) AS changed,
                    LATERAL (
                        SELECT coalesce(sum(granted) FILTER (WHERE replica = me), 0) AS granted,
                            coalesce(sum(spent) FILTER (WHERE replica <> me), 0) AS spent_elsewhere,
                            coalesce(sum(requests) FILTER (WHERE replica <> me), 0) AS requests_elsewhere,
                            coalesce(sum(granted - spent) FILTER (WHERE granted > spent AND replica <> ALL (live)), 0) AS stranded,
                            coalesce(bool_or(has_waiters AND replica = ANY (live)), false) AS is_contended
                        FROM quotas q WHERE (q.day, q.account) = (changed.day, changed.account)) AS sums))
            || CASE WHEN accounts_max IS NULL
                THEN jsonb_build_object('owner_token', owner_token, 'keys', ARRAY(SELECT jsonb_build_array(digest, record) FROM page))
                ELSE jsonb_build_object('token_hashes', CASE WHEN revision > known_revision THEN token_hashes END,
                    'accounts', ARRAY(SELECT jsonb_build_array(name, digest, record) FROM page ORDER BY page.revision))
            END
        FROM cluster_info);
END $$;

CREATE OR REPLACE FUNCTION write_back(request jsonb) RETURNS jsonb LANGUAGE plpgsql SET plan_cache_mode = force_custom_plan AS $$
DECLARE
    written text[] := '{}';
    -- The previous release sends one token in clear.
    tokens jsonb := coalesce(request -> 'tokens', CASE WHEN (request ->> 'token_version')::bigint > (SELECT token_version FROM cluster_info)
        THEN jsonb_build_object('version', request -> 'token_version', 'hashes', ARRAY[hash_token(request ->> 'owner_token')]) END);
    new api_keys;
    item record;
    ids bytea[];
BEGIN
    PERFORM FROM cluster_info WHERE id::text = request ->> 'cluster' FOR UPDATE;
    IF NOT FOUND THEN
        RETURN '[]';
    END IF;
    IF add_tokens(tokens)::boolean THEN
        written := written || 'the rotation of the token'::text;
    END IF;

    FOR item IN SELECT * FROM jsonb_to_recordset(request -> 'accounts') AS r (account jsonb, stored_version bigint) LOOP
        new := jsonb_populate_record(NULL::api_keys, item.account);
        UPDATE cluster_info SET revision = revision + 1 RETURNING revision INTO new.revision;
        -- If another replica came first, the next sync brings its version, which is compared again.
        UPDATE api_keys SET (tokens_per_day, key_budgets, record, revision, version)
            = (new.tokens_per_day, new.key_budgets, new.record, new.revision, new.version)
        WHERE digest = new.digest AND record IS NOT NULL AND version = item.stored_version;
        IF FOUND THEN
            written := written || ('changes to the account ' || new.name);
        END IF;
    END LOOP;

    FOR item IN SELECT * FROM jsonb_to_recordset(request -> 'erasures') AS r (requested_us bigint, selection jsonb) LOOP
        CONTINUE WHEN EXISTS (SELECT FROM erasures WHERE item.requested_us IN (id, requested_us));
        PERFORM pg_advisory_xact_lock('erasures'::regclass::bigint);
        INSERT INTO erasures SELECT greatest(max(id) + 1, now_us()), item.selection, item.requested_us FROM erasures
        ON CONFLICT DO NOTHING;
        CONTINUE WHEN NOT FOUND;
        ids := ARRAY(SELECT jsonb_array_elements_text(item.selection -> 'ids')::bytea);
        UPDATE envelopes SET (body, salt) = (NULL, NULL)
        WHERE body IS NOT NULL AND (id = ANY (ids) OR owner = item.selection ->> 'storage_id'
            OR stored_ms <= item.requested_us / 1000 AND (item.selection = '"all"' OR account = item.selection ->> 'account'));
        -- The removal of an account names its storage id.
        UPDATE cluster_info SET revision = revision + 1;
        UPDATE api_keys SET (record, revision) = (NULL, (SELECT revision FROM cluster_info))
        WHERE account = item.selection ->> 'account' AND record IS NOT NULL
            AND account || '#' || left(digest, 16) = item.selection ->> 'storage_id';
        written := written || 'an erasure'::text;
    END LOOP;

    IF request -> 'deletions' <> '[]' OR request -> 'secrets' <> '[]' THEN
        PERFORM pg_advisory_xact_lock('items'::regclass::bigint);
        DELETE FROM items USING jsonb_to_recordset(request -> 'deletions') AS r (kind text, owner text, key text, version bigint)
        WHERE (items.kind, items.owner, items.key) = (r.kind, r.owner, r.key) AND items.version < r.version;
        IF FOUND THEN
            written := written || 'deletions and ended shares'::text;
        END IF;
    END IF;

    -- A source that was removed stays as null for a day, so within that time a missing one was lost.
    FOR item IN
        SELECT owner, secrets_key, max(version) / 1000 AS updated_ms,
            jsonb_agg(split_part(key, E'\n', -1)) FILTER (WHERE head <> 'null') AS names,
            jsonb_agg(jsonb_build_object('key', key, 'head', head, 'updated_ms', version / 1000, 'tags', '[]'::jsonb)) AS puts,
            (SELECT head FROM items WHERE (kind, owner, key) = ('secrets', r.owner, 'key')) AS stored_key
        FROM jsonb_to_recordset(request -> 'secrets') AS r (owner text, key text, head text, secrets_key text, version bigint)
        WHERE version > now_us() - 86400e6 AND NOT EXISTS (SELECT FROM erasures WHERE selection ->> 'storage_id' = r.owner)
            AND NOT EXISTS (SELECT FROM items WHERE (kind, owner, key) = ('secrets', r.owner, r.key) AND updated_ms >= r.version / 1000)
        GROUP BY owner, secrets_key
    LOOP
        IF item.stored_key IS NULL THEN
            item.puts := item.puts || jsonb_build_object('key', 'key', 'head', item.secrets_key, 'tags', '[]'::jsonb);
        ELSIF item.stored_key <> item.secrets_key THEN
            -- Another replica has made a new key meanwhile, so the account can only be warned.
            CONTINUE WHEN item.names IS NULL;
            item.puts := jsonb_build_array(jsonb_build_object('key', 'lost', 'head', item.names::text, 'updated_ms', item.updated_ms, 'tags', '[]'::jsonb));
        END IF;
        PERFORM write_items(jsonb_build_object('kind', 'secrets', 'owner', item.owner, 'puts', item.puts,
            'version', coalesce((SELECT version FROM collections WHERE (kind, owner) = ('secrets', item.owner)), 0)), NULL);
        written := written || ('registered secrets of ' || split_part(item.owner, '#', 1));
    END LOOP;

    IF written <> '{}' THEN
        NOTIFY bizra_sync;
        NOTIFY bizra_upload;
    END IF;
    RETURN to_jsonb(written);
END $$;

-- Omits stopped replicas and those past their grace period, which accept no key before they sync. But a standby may have missed
-- a replica's last signs of life, so one that this server has not seen counts as last seen at the failover.
CREATE OR REPLACE FUNCTION list_lagging_replicas(request jsonb) RETURNS jsonb LANGUAGE sql AS $$
    SELECT to_jsonb(ARRAY(
        SELECT jsonb_build_array(r.id, r.name, state) FROM replica_states JOIN replicas r USING (id), cluster_info
        WHERE r.revision < request::bigint AND CASE
            WHEN is_stopped THEN seen_at < server_since AND now() < server_since + coalesce(grace, '1 day')
            ELSE grace IS NULL OR now() < greatest(seen_at, server_since) + grace END
        ORDER BY r.name, r.id))
$$;

-- Records of requests

CREATE OR REPLACE FUNCTION upload(request jsonb) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    me text := request ->> 'replica';
    response jsonb := upload_usage_and_envelopes(request);
    requested bigint := (SELECT coalesce(requested_us, id) FROM erasures WHERE id = (response #>> '{erasure,id}')::bigint);
BEGIN
    IF request ? 'records' THEN
        INSERT INTO requests SELECT sequence, me, owner, record FROM jsonb_populate_recordset(NULL::requests, request #> '{records,ended}')
        ON CONFLICT DO NOTHING;
        response := response || (SELECT jsonb_build_object('orders', orders) FROM logs WHERE replica = me);
        UPDATE logs SET (running, orders) = (request #> '{records,running}', '[]')
        WHERE replica = me AND (running, orders) <> (request #> '{records,running}', '[]');
    END IF;
    RETURN CASE WHEN requested IS NULL THEN response ELSE jsonb_set(response, '{erasure}',
        response -> 'erasure' || jsonb_build_object('requested_us', requested, 'age_ms', (now_us() - requested) / 1000)) END;
END $$;

CREATE FUNCTION list_requests(request jsonb) RETURNS jsonb LANGUAGE plpgsql SET plan_cache_mode = force_custom_plan AS $$
DECLARE
    wanted_owner text := request ->> 'owner';
    parts text[] := ARRAY(SELECT jsonb_array_elements_text(request -> 'parts'));
    before bigint := request ->> 'before';
    page_size integer := request ->> 'limit';
BEGIN
    RETURN jsonb_build_object(
        'running', ARRAY(
            SELECT it FROM logs JOIN replica_states ON replica = id, jsonb_array_elements(running) AS it
            WHERE before IS NULL AND state = 'live' AND (wanted_owner IS NULL OR it ->> 'owner' = wanted_owner)),
        'ended', ARRAY(
            SELECT to_jsonb(r) FROM requests r
            WHERE (before IS NULL OR sequence < before) AND (wanted_owner IS NULL OR owner = wanted_owner)
                AND NOT EXISTS (SELECT FROM unnest(parts) AS part WHERE strpos(record, part) = 0)
            ORDER BY sequence DESC FETCH FIRST (page_size) ROWS WITH TIES));
END $$;

CREATE FUNCTION send_order(request jsonb) RETURNS jsonb LANGUAGE sql AS $$
    UPDATE logs SET orders = orders || request WHERE replica IN (
        SELECT replica FROM logs JOIN replica_states ON replica = id WHERE state = 'live'
        ORDER BY replica FOR UPDATE OF logs);
    NOTIFY bizra_upload;
    SELECT NULL::jsonb
$$;

-- Returns whether the replica's data had been imported before, and with `is_done` records that it has.
CREATE FUNCTION mark_import(request jsonb) RETURNS jsonb LANGUAGE sql AS $$
    WITH added AS (INSERT INTO imports SELECT request ->> 'replica' WHERE (request ->> 'is_done')::boolean ON CONFLICT DO NOTHING)
    SELECT to_jsonb(EXISTS (SELECT FROM imports WHERE replica = request ->> 'replica'))
$$;

-- Conversations, documents, shares, preferences and secrets

CREATE FUNCTION list_items(request jsonb) RETURNS jsonb LANGUAGE plpgsql AS $$
BEGIN
    RETURN (
        SELECT jsonb_build_object('version', known.version, 'is_complete', since = 0, 'items', ARRAY(
            SELECT jsonb_build_object('owner', owner, 'key', key, 'created_ms', created_ms, 'updated_ms', updated_ms, 'head', head)
            FROM items WHERE (kind, owner) = (request ->> 'kind', request ->> 'owner') AND items.version > since ORDER BY key))
        FROM (SELECT coalesce(max(version), 0) AS version,
                  coalesce(max((request ->> 'since')::bigint) FILTER (WHERE (request ->> 'since')::bigint BETWEEN floor AND version), 0) AS since
              FROM collections WHERE (kind, owner) = (request ->> 'kind', request ->> 'owner')) AS known);
END $$;

CREATE FUNCTION find_items(request jsonb) RETURNS jsonb LANGUAGE plpgsql SET plan_cache_mode = force_custom_plan AS $$
DECLARE
    wanted_kind text := request ->> 'kind';
    account text := request ->> 'account';
    after text := request ->> 'after';
    wanted_tags text[] := ARRAY(SELECT jsonb_array_elements_text(request -> 'tags'));
    words text[] := ARRAY(SELECT jsonb_array_elements_text(request -> 'words'));
BEGIN
    RETURN to_jsonb(ARRAY(
        SELECT jsonb_build_object('owner', owner, 'key', key, 'created_ms', created_ms, 'updated_ms', updated_ms, 'head', head)
        FROM items
        WHERE kind = wanted_kind AND (after IS NULL OR owner > after) AND (wanted_tags = '{}' OR tags && wanted_tags)
            -- `$` is the character after `#`, which separates an account from the rest of a storage id.
            AND (account IS NULL OR owner = account OR owner > account || '#' AND owner < account || '$')
            AND NOT EXISTS (SELECT FROM unnest(words) AS word WHERE strpos(search, word) = 0)
        ORDER BY owner, key LIMIT (request ->> 'limit')::integer));
END $$;

CREATE FUNCTION count_items(request jsonb) RETURNS jsonb LANGUAGE sql AS $$
    SELECT to_jsonb(count(*)) FROM items WHERE kind = request #>> '{}'
$$;

CREATE FUNCTION list_versions(request jsonb) RETURNS jsonb LANGUAGE sql AS $$
    SELECT coalesce(jsonb_object_agg(owner, version), '{}') FROM collections
    WHERE kind = request ->> 'kind' AND owner = ANY (ARRAY(SELECT jsonb_array_elements_text(request -> 'owners')))
$$;

CREATE FUNCTION read_item(request jsonb, bytes_in bytea, OUT response jsonb, OUT bytes_out bytea) LANGUAGE sql AS $$
    SELECT jsonb_build_array(c.version,
        jsonb_build_object('owner', owner, 'key', key, 'created_ms', created_ms, 'updated_ms', updated_ms, 'head', head)), body
    FROM items JOIN collections c USING (kind, owner) WHERE (kind, owner, key) = (request ->> 'kind', request ->> 'owner', request ->> 'key')
$$;

-- Returns the new version, or null if the collection no longer has the given one.
CREATE FUNCTION write_items(request jsonb, bytes_in bytea, OUT response jsonb, OUT bytes_out bytea) LANGUAGE plpgsql AS $$
DECLARE
    my_kind text := request ->> 'kind';
    my_owner text := request ->> 'owner';
    next_version bigint;
BEGIN
    -- Erasing and pruning take this lock exclusively, because they lock items before their collections.
    PERFORM pg_advisory_xact_lock_shared('items'::regclass::bigint);
    INSERT INTO collections (kind, owner, version, floor) VALUES (my_kind, my_owner, 0, now_us()) ON CONFLICT DO NOTHING;
    PERFORM FROM collections WHERE (kind, owner, version) = (my_kind, my_owner, (request ->> 'version')::bigint) FOR UPDATE;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    IF request -> 'deletes' <> '[]' THEN
        DELETE FROM items
        WHERE (kind, owner) = (my_kind, my_owner) AND key = ANY (ARRAY(SELECT jsonb_array_elements_text(request -> 'deletes')));
    END IF;
    SELECT greatest(version + 1, floor, now_us()) INTO next_version FROM collections WHERE (kind, owner) = (my_kind, my_owner);
    UPDATE collections SET (version, floor, server) = (next_version, CASE WHEN server = server_id() THEN floor ELSE next_version END, server_id())
    WHERE (kind, owner) = (my_kind, my_owner);
    INSERT INTO items
    SELECT my_kind, my_owner, key, next_version, coalesce(created_ms, next_version / 1000), coalesce(updated_ms, next_version / 1000),
        head, bytes_in, search, tags
    FROM jsonb_populate_recordset(NULL::items, request -> 'puts')
    ON CONFLICT (kind, owner, key) DO UPDATE SET (version, updated_ms, head, body, search, tags)
        = (excluded.version, excluded.updated_ms, excluded.head, excluded.body, excluded.search, excluded.tags);
    response := to_jsonb(next_version);
END $$;

-- Deletes what an erasure covers besides envelopes, and that existed when it was requested. Idempotent.
CREATE FUNCTION erase_items(request jsonb) RETURNS jsonb LANGUAGE plpgsql SET plan_cache_mode = force_custom_plan AS $$
DECLARE
    until_us bigint := request ->> 'requested_us';
    is_all boolean := request -> 'selection' = '"all"';
    account text := request #>> '{selection,account}';
    is_removal boolean := request -> 'selection' ? 'name';
    -- No later account has this id, so no time limit applies. A replica that was cut off may have gone on serving it.
    storage_id text := request #>> '{selection,storage_id}';
    subject text := request ->> 'preference_subject';
BEGIN
    DELETE FROM streams WHERE owner = storage_id OR envelope IN (SELECT jsonb_array_elements_text(request -> 'envelopes'))
        OR (is_ended OR touched_at < now() - interval '15 s') AND started_at <= to_timestamp(until_us / 1e6)
            AND (is_all OR split_part(owner, '#', 1) = account);
    IF account IS NULL AND NOT is_all THEN
        RETURN NULL;
    END IF;
    PERFORM pg_advisory_xact_lock('items'::regclass::bigint);
    DELETE FROM items WHERE CASE WHEN kind = 'preferences' THEN owner = subject AND created_ms <= until_us / 1000
        ELSE owner = storage_id OR kind = 'shares' AND storage_id = ANY (tags)
            OR (is_removal OR kind = 'conversations') AND created_ms <= until_us / 1000 AND (is_all OR split_part(owner, '#', 1) = account)
        END;
    DELETE FROM items WHERE (kind, owner, key) IN (
        SELECT kind, owner, key FROM orphaned_attachments
        WHERE created_ms <= until_us / 1000 AND (is_all OR split_part(owner, '#', 1) = account));
    IF is_removal THEN
        DELETE FROM requests WHERE owner = storage_id OR sequence <= until_us AND split_part(owner, '#', 1) = account;
    END IF;
    RETURN NULL;
END $$;

CREATE FUNCTION prune_items(request jsonb) RETURNS jsonb LANGUAGE plpgsql SET plan_cache_mode = force_custom_plan AS $$
DECLARE
    -- The earlier of two clocks, so that one wrong clock deletes nothing.
    now_ms bigint := least(now_us() / 1000, (request ->> 'now_ms')::bigint);
    yesterday_ms bigint := (now_ms / 86400000 - 1) * 86400000;
    conversations_since_ms bigint := now_ms - (request ->> 'age_ms_max')::bigint;
    requests_since bigint := greatest((now_ms - (request ->> 'request_days')::bigint * 86400000) * 1000,
        (SELECT sequence + 1 FROM requests ORDER BY sequence DESC OFFSET (request ->> 'requests_max')::bigint LIMIT 1));
BEGIN
    DELETE FROM requests WHERE sequence < requests_since;
    DELETE FROM streams WHERE touched_at < now() - interval '1 day';
    DELETE FROM turns WHERE claimed_at < now() - interval '30 days';
    PERFORM pg_advisory_xact_lock('items'::regclass::bigint);
    DELETE FROM items WHERE kind = 'conversations' AND updated_ms < conversations_since_ms;
    -- A client may still save the conversation of a recent one.
    DELETE FROM items WHERE (kind, owner, key) IN (SELECT kind, owner, key FROM orphaned_attachments WHERE created_ms < now_ms - 600000);
    -- Rows of secrets are replaced by null instead of being deleted, so that replicas need not read them all again. This is due once a day.
    DELETE FROM items WHERE head = 'null' AND updated_ms < yesterday_ms;
    -- An upload can finish after its account was removed.
    DELETE FROM items WHERE (kind, owner) IN (
        SELECT kind, owner FROM collections WHERE kind IN ('documents', 'shares') AND owner LIKE 'key:%' AND NOT EXISTS (
            SELECT FROM api_keys
            WHERE account = split_part(owner, '#', 1) COLLATE "default" AND record IS NOT NULL AND starts_with(digest, split_part(owner, '#', 2))));
    DELETE FROM collections c WHERE version < yesterday_ms * 1000 AND NOT EXISTS (SELECT FROM items WHERE (kind, owner) = (c.kind, c.owner));
    RETURN NULL;
END $$;

-- Returns the link that the envelope must have. If that is the given one, the turn is now the envelope's.
CREATE FUNCTION claim_turn(request jsonb) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    new turns := jsonb_populate_record(NULL::turns, request);
    due record;
BEGIN
    PERFORM pg_advisory_xact_lock('turns'::regclass::integer, hashtext(new.conversation));
    SELECT turn, previous INTO due FROM turns WHERE (conversation, envelope) = (new.conversation, new.envelope);
    IF NOT FOUND THEN
        SELECT turn + 1 AS turn, content_hash AS previous INTO due FROM turns WHERE conversation = new.conversation ORDER BY turns.turn DESC LIMIT 1;
        IF NOT FOUND THEN
            -- The conversation is new, or older than this table's rows. Bytes 9 to 40 of a head are the content hash.
            SELECT count(*) + 1 AS turn, (array_agg(encode(substring(head FROM 9 FOR 32), 'hex') ORDER BY at_ms DESC, position DESC))[1] AS previous
            INTO due FROM envelopes WHERE conversation = new.conversation AND id <> new.envelope;
            IF due.turn = new.turn THEN
                due.previous := new.previous;
            END IF;
        END IF;
        -- The replica is ahead if it has answered during an outage.
        IF due.turn < new.turn THEN
            SELECT new.turn, new.previous INTO due;
        END IF;
    END IF;
    IF (due.turn, due.previous) IS NOT DISTINCT FROM (new.turn, new.previous) THEN
        new.claimed_at := now();
        INSERT INTO turns VALUES (new.*) ON CONFLICT (conversation, turn) DO UPDATE SET content_hash = excluded.content_hash;
        DELETE FROM turns WHERE conversation = new.conversation AND turn <= new.turn - 64;
    END IF;
    RETURN jsonb_build_object('id', new.conversation, 'turn', due.turn, 'previous', due.previous);
END $$;

-- Resumable responses

CREATE FUNCTION open_stream(request jsonb) RETURNS jsonb LANGUAGE sql AS $$
    DELETE FROM streams WHERE owner = request ->> 'owner' AND (id = request ->> 'id' OR id IN (
        SELECT id FROM streams WHERE owner = request ->> 'owner'
        ORDER BY is_ended OR touched_at < now() - interval '15 s', touched_at DESC OFFSET (request ->> 'streams_max')::integer - 1)
        AND (is_ended OR touched_at < now() - interval '15 s'));
    INSERT INTO streams (owner, id, recording) VALUES (request ->> 'owner', request ->> 'id', request ->> 'recording');
    SELECT NULL::jsonb
$$;

-- Returns false if the stream has been deleted.
CREATE FUNCTION append_stream(request jsonb, bytes_in bytea, OUT response jsonb, OUT bytes_out bytea) LANGUAGE plpgsql AS $$
BEGIN
    UPDATE streams SET (head, envelope, is_ended, touched_at)
        = (request ->> 'head', request ->> 'envelope', (request ->> 'is_ended')::boolean, now())
    WHERE recording = request ->> 'recording';
    response := to_jsonb(FOUND);
    IF FOUND AND bytes_in <> '' THEN
        INSERT INTO stream_chunks AS old VALUES (request ->> 'recording', (request ->> 'start')::bigint, bytes_in)
        ON CONFLICT (recording, start) DO UPDATE SET bytes = excluded.bytes WHERE length(excluded.bytes) > length(old.bytes);
    END IF;
END $$;

-- A stream that its replica has not touched for a while has ended with that replica.
CREATE FUNCTION read_stream(request jsonb, bytes_in bytea, OUT response jsonb, OUT bytes_out bytea) LANGUAGE sql AS $$
    SELECT jsonb_build_object('recording', recording, 'head', head, 'envelope', envelope, 'start', known,
            'is_ended', is_ended OR touched_at < now() - interval '15 s'),
        (SELECT string_agg(substring(bytes FROM (greatest(known - start, 0) + 1)::integer), '' ORDER BY start) FROM stream_chunks c
         WHERE c.recording = s.recording AND start < known + 1048576 AND start + length(bytes) > known)
    FROM streams s, (SELECT (request ->> 'start')::bigint AS known) AS r WHERE (owner, id) = (request ->> 'owner', request ->> 'id')
$$;

CREATE FUNCTION delete_streams(request jsonb) RETURNS jsonb LANGUAGE sql AS $$
    WITH deleted AS (
        DELETE FROM streams WHERE owner = request ->> 'owner'
            AND (id = request ->> 'id' OR starts_with(id, (request ->> 'conversation') || '.')) RETURNING id)
    SELECT to_jsonb(count(*) > 0) FROM deleted
$$;
