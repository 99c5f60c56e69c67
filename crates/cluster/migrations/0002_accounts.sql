-- A row of `api_keys` is now an account with several keys. A key's usage and lease are kept under ACCOUNT/LABEL.

ALTER TABLE api_keys ADD COLUMN key_budgets jsonb, ADD COLUMN version bigint NOT NULL DEFAULT 0;

CREATE OR REPLACE FUNCTION put_key(request jsonb) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    new api_keys := jsonb_populate_record(NULL::api_keys, request);
    old api_keys;
    other text;
BEGIN
    UPDATE cluster_info SET revision = revision + 1 RETURNING revision INTO new.revision;
    NOTIFY bizra_sync;
    SELECT * INTO old FROM api_keys WHERE digest = new.digest;
    IF FOUND THEN
        IF old.record IS NULL THEN
            RETURN '"revoked"';
        END IF;
        -- The previous release sends no version, and would replace the account's keys with its first one.
        IF new.version IS NULL AND old.key_budgets IS NOT NULL THEN
            RAISE 'this account has been changed by a newer replica; update this one';
        END IF;
        -- A repeated call is no conflict, and neither is a removal.
        IF new.version <> old.version + 1 AND new.record <> old.record THEN
            RETURN '"conflict"';
        END IF;
        UPDATE api_keys SET (tokens_per_day, key_budgets, record, revision, version)
            = (new.tokens_per_day, new.key_budgets, new.record, new.revision, coalesce(new.version, 0))
        WHERE digest = new.digest;
        RETURN '"stored"';
    END IF;
    SELECT name INTO other FROM api_keys WHERE record IS NOT NULL AND (name = new.name OR account = new.account);
    IF FOUND THEN
        RETURN jsonb_build_object('exists', other);
    END IF;
    new.version := coalesce(new.version, 0);
    INSERT INTO api_keys VALUES (new.*);
    RETURN '"stored"';
END $$;

CREATE OR REPLACE FUNCTION sync(request jsonb) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    me text := request ->> 'replica';
    today integer := request ->> 'day';
    is_stopping boolean := request ->> 'is_stopping';
    may_release boolean := request ->> 'may_release';
    known_revision bigint := request #>> '{cursor,revision}';
    -- Transactions commit out of order, so the cursor is the oldest one that was still running at the last sync.
    since xid8 := request #>> '{cursor,xmin}';
    live text[];
BEGIN
    UPDATE replicas SET (seen_at, is_stopped) = (now(), (request ->> 'is_stopped')::boolean)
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
    INSERT INTO quotas AS old (day, account, replica, granted, spent, requests)
    SELECT day, account, me,
        CASE
            WHEN lease > held THEN least(lease, greatest(held,
                (SELECT CASE WHEN k.account = r.account THEN tokens_per_day ELSE (key_budgets ->> r.account)::bigint END
                 FROM api_keys k WHERE k.account = split_part(r.account, '/', 1) AND record IS NOT NULL)
                - (SELECT coalesce(sum(greatest(q.granted, q.spent)), 0) FROM quotas q
                   WHERE (q.day, q.account) = (r.day, r.account) AND replica <> me)))
            WHEN lease < held AND may_release THEN lease
            ELSE held
        END,
        spent, requests
    FROM jsonb_to_recordset(request -> 'reports') AS r (day integer, account text, spent bigint, requests bigint, lease bigint),
        LATERAL (SELECT coalesce(sum(granted), 0) AS held FROM quotas q
                 WHERE (q.day, q.account, replica) = (r.day, r.account, me)) AS own
    ON CONFLICT (day, account, replica) DO UPDATE
    SET (granted, spent, requests, changed_by)
        = (excluded.granted, greatest(old.spent, excluded.spent), old.requests + excluded.requests, excluded.changed_by);
    IF is_stopping AND may_release THEN
        UPDATE quotas SET (granted, changed_by) = (0, DEFAULT) WHERE day >= today AND replica = me AND granted > 0;
    END IF;
    IF (request ->> 'is_urgent')::boolean THEN
        NOTIFY bizra_sync;
    END IF;

    live := ARRAY(SELECT id FROM replica_states WHERE state = 'live' ORDER BY id);
    IF to_jsonb(live) <> request #> '{cursor,live}' THEN
        since := '0';
    END IF;
    RETURN (
        SELECT jsonb_build_object(
            'cursor', jsonb_build_object(
                'revision', revision, 'live', live, 'table_oid', 'api_keys'::regclass::bigint,
                'xmin', pg_snapshot_xmin(pg_current_snapshot())::text::bigint),
            'owner_token', owner_token,
            'keys', ARRAY(
                SELECT jsonb_build_array(digest, record) FROM api_keys
                WHERE revision > known_revision AND (known_revision > 0 OR record IS NOT NULL)),
            'updates', ARRAY(
                SELECT jsonb_build_object('day', day, 'account', account) || to_jsonb(sums)
                FROM (SELECT day, account FROM quotas WHERE day >= today AND changed_by >= since AND replica <> me
                      UNION SELECT day, account
                      FROM jsonb_to_recordset(request -> 'reports') AS r (day integer, account text, lease bigint)
                      WHERE lease IS NOT NULL) AS changed,
                    LATERAL (
                        SELECT coalesce(sum(granted) FILTER (WHERE replica = me), 0) AS granted,
                            coalesce(sum(spent) FILTER (WHERE replica <> me), 0) AS spent_elsewhere,
                            coalesce(sum(requests) FILTER (WHERE replica <> me), 0) AS requests_elsewhere,
                            coalesce(sum(granted - spent) FILTER (WHERE granted > spent AND replica <> ALL (live)), 0) AS stranded
                        FROM quotas q WHERE (q.day, q.account) = (changed.day, changed.account)) AS sums))
        FROM cluster_info);
END $$;

CREATE OR REPLACE FUNCTION usage_between(request jsonb) RETURNS jsonb LANGUAGE plpgsql SET plan_cache_mode = force_custom_plan AS $$
BEGIN
    RETURN to_jsonb(ARRAY(
        SELECT jsonb_build_object('day', day, 'account', account, 'machine', machine, 'model', model, 'usage', jsonb_build_object(
            'requests', sum(requests), 'input_tokens', sum(input_tokens), 'cached_tokens', sum(cached_tokens),
            'output_tokens', sum(output_tokens), 'engine_ms', sum(engine_ms)))
        FROM usage WHERE day = ANY (ARRAY(SELECT generate_series((request ->> 'first')::integer, (request ->> 'last')::integer)))
            AND (request ->> 'account' IS NULL OR split_part(account, '/', 1) = request ->> 'account')
        GROUP BY day, account, machine, model));
END $$;

-- Only the advice changes: a revoked account keeps its name.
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
    INSERT INTO cluster_info (owner_token) VALUES (request ->> 'owner_token') ON CONFLICT DO NOTHING;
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
    INSERT INTO replicas AS old (id, name) VALUES (me, request ->> 'name')
    ON CONFLICT (id) DO UPDATE SET (name, epoch) = (excluded.name, old.epoch + 1)
    RETURNING epoch INTO my_epoch;
    INSERT INTO logs (replica, last_erasure) SELECT me, coalesce(max(id), 0) FROM erasures ON CONFLICT DO NOTHING;
    RETURN jsonb_build_object(
        'cluster', cluster_id, 'epoch', my_epoch, 'last_erasure', (SELECT last_erasure FROM logs WHERE replica = me));
END $$;
