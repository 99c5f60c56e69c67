-- A standby or a backup may lack the latest changes, so replicas write back those that they know (ADR 42).

ALTER TABLE cluster_info ADD COLUMN token_version bigint NOT NULL DEFAULT 0;
-- The latest revision of the keys that the replica has put in force.
ALTER TABLE replicas ADD COLUMN revision bigint NOT NULL DEFAULT 0;
-- The first id of an erasure that was written back. It gets a new one, since replicas skip ids below their last.
ALTER TABLE erasures ADD COLUMN requested_us bigint UNIQUE;

CREATE OR REPLACE FUNCTION put_token(request jsonb) RETURNS jsonb LANGUAGE sql AS $$
    UPDATE cluster_info SET (owner_token, token_version) = (request #>> '{}', token_version + 1);
    NOTIFY bizra_sync;
    SELECT NULL::jsonb
$$;

ALTER FUNCTION sync RENAME TO sync_keys_and_quotas;
CREATE FUNCTION sync(request jsonb) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    response jsonb := sync_keys_and_quotas(request);
    known_revision bigint := request #>> '{cursor,revision}';
BEGIN
    UPDATE replicas SET revision = known_revision WHERE id = request ->> 'replica' AND revision < known_revision;
    RETURN response || (SELECT jsonb_build_object('owner_token', owner_token, 'token_version', token_version) FROM cluster_info);
END $$;

ALTER FUNCTION upload RENAME TO upload_usage_and_envelopes;
CREATE FUNCTION upload(request jsonb) RETURNS jsonb LANGUAGE plpgsql AS $$
DECLARE
    response jsonb := upload_usage_and_envelopes(request);
    requested bigint := (SELECT coalesce(requested_us, id) FROM erasures WHERE id = (response #>> '{erasure,id}')::bigint);
BEGIN
    RETURN CASE WHEN requested IS NULL THEN response ELSE jsonb_set(response, '{erasure}',
        response -> 'erasure' || jsonb_build_object('requested_us', requested, 'age_ms', (now_us() - requested) / 1000)) END;
END $$;

CREATE FUNCTION write_back(request jsonb) RETURNS jsonb LANGUAGE plpgsql SET plan_cache_mode = force_custom_plan AS $$
DECLARE
    written text[] := '{}';
    new api_keys;
    item record;
    ids bytea[];
BEGIN
    PERFORM FROM cluster_info WHERE id::text = request ->> 'cluster' FOR UPDATE;
    IF NOT FOUND THEN
        RETURN '[]';
    END IF;
    UPDATE cluster_info SET (owner_token, token_version) = (request ->> 'owner_token', (request ->> 'token_version')::bigint)
    WHERE token_version < (request ->> 'token_version')::bigint;
    IF FOUND THEN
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
        WHERE account || '#' || left(digest, 16) = item.selection ->> 'storage_id';
        written := written || 'an erasure'::text;
    END LOOP;

    IF written <> '{}' THEN
        NOTIFY bizra_sync;
    END IF;
    RETURN to_jsonb(written);
END $$;

-- Omits stopped replicas, which sync when they start, and of which most never do.
CREATE FUNCTION list_lagging_replicas(request jsonb) RETURNS jsonb LANGUAGE sql AS $$
    SELECT to_jsonb(ARRAY(
        SELECT jsonb_build_array(id, s.name, state) FROM replica_states s JOIN replicas USING (id)
        WHERE state <> 'stopped' AND revision < request::bigint ORDER BY s.name, id))
$$;
