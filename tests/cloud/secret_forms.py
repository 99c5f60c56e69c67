"""Ordinary forms of a credential, and a generator of secrets for them. `@@` stands for the secret."""

import base64
import string

from unseen_forms import FORMS as UNSEEN

WORDS = """otter maple canyon velvet harbor pencil thunder meadow copper lantern walnut glacier ribbon falcon pepper marble
violet anchor cactus ember fiddle garnet hazel island jungle kettle lemon mango nickel orchid quartz raven saddle timber""".split()

#: Name, file name, template and kind of secret. Written together with the rules.
OWN = [
    ("short label", "a.env", "DB_HOST=db\nDB_PW=@@\n", "human"),
    ("comment after it", "b.env", "SMTP_PASSWORD=@@ # rotated in May\n", "symbols"),
    ("leading slash", "c.env", "SESSION_SECRET=/@@\n", "base64"),
    ("leading dollar", "d.env", "ADMIN_PASSWORD='$@@'\n", "alnum"),
    ("passphrase in YAML", "app.yml", "database:\n  password: @@\n", "words"),
    ("typed Python", "settings.py", 'class Settings:\n    db_password: str = "@@"\n', "human"),
    ("typed Rust", "keys.rs", 'const API_TOKEN: &str = "@@";\n', "hex"),
    ("typed Go", "main.go", 'var signingKey string = "@@"\n', "alnum"),
    ("C macro", "wifi.h", '#define WIFI_SSID "home"\n#define WIFI_PASS "@@"\n', "human"),
    ("default of a variable", "conf.py", 'PASSWORD = os.environ.get("DB_PASSWORD", "@@")\n', "symbols"),
    ("setter", "Db.java", 'source.setUser("app");\nsource.setPassword("@@");\n', "human"),
    ("Kubernetes variable", "pod.yaml", "env:\n  - name: DB_PASSWORD\n    value: @@\n", "alnum"),
    ("YAML block", "vars.yaml", "vault_password: |\n  @@\n", "symbols"),
    ("Terraform default", "vars.tf", 'variable "db_password" {\n  type    = string\n  default = "@@"\n}\n', "human"),
    ("XML element", "settings.xml", "<server>\n  <password>@@</password>\n</server>\n", "symbols"),
    ("XML attribute", "web.config", '<add key="SmtpPassword" value="@@" />\n', "alnum"),
    ("connection string", "conn.txt", "Server=db;User Id=sa;Password=@@;Encrypt=true\n", "human"),
    ("URL", "url.txt", "redis://:@@@cache.internal:6379/0\n", "alnum"),
    ("Go DSN", "dsn.go", 'sql.Open("mysql", "app:@@@tcp(db:3306)/shop")\n', "human"),
    ("pgpass", "pgpass", "db.internal:5432:shop:app:@@\n", "symbols"),
    ("netrc", "netrc", "machine git.internal\n  login ann\n  password @@\n", "hex"),
    ("PgBouncer", "userlist.txt", '"app" "@@"\n', "alnum"),
    ("Redis", "redis.conf", "port 6379\nrequirepass @@\n", "words"),
    ("Redis ACL", "users.acl", "user app on >@@ ~* +@all\n", "hex"),
    ("SQL", "init.sql", "CREATE USER app IDENTIFIED BY '@@';\n", "human"),
    ("mysql command", "dump.sh", "mysqldump -u root -p@@ shop > shop.sql\n", "alnum"),
    ("curl", "call.sh", "curl -u ann:@@ https://api.internal/v1\n", "human"),
    ("WireGuard", "wg0.conf", "[Interface]\nPrivateKey = @@\n", "base64"),
    ("Docker login", "config.json", '{"auths": {"registry.internal": {"auth": "@@"}}}\n', "base64"),
    ("note", "notes.md", "The password for the router is @@.\n", "human"),
]


def secret(kind, random):
    pick = lambda alphabet, low, high: "".join(random.choices(alphabet, k=random.randint(low, high)))
    alnum, words = string.ascii_letters + string.digits, random.sample(WORDS, 4)
    return {
        "alnum": pick(alnum, 20, 40),
        "hex": random.randbytes(random.choice([16, 32])).hex(),
        "symbols": pick(alnum + "!#%*+-^~", 14, 20),
        "base64": base64.b64encode(random.randbytes(random.randint(24, 32))).decode(),
        "human": f"{words[0].title()}{random.randint(1, 9)}{words[1].title()}{random.choice('!#%*')}{random.randint(10, 99)}",
        "words": "-".join(words),
    }[kind]


def files(forms, random):
    """Returns the name, a unique file name, the text and the secret for each form."""
    secrets = [secret(it[3], random) for it in forms]
    return [
        (name, f"{index}-{file.replace('/', '-')}", template.replace("@@", value, 1), value)
        for index, ((name, file, template, _), value) in enumerate(zip(forms, secrets))
    ]


def has_part_of(text, value, length=10):
    """Whether `text` has a part of `value`. Words are shared between secrets, so those need a longer one."""
    length = 16 if value.count("-") == 3 else min(length, len(value))
    return any(value[it : it + length] in text for it in range(len(value) - length + 1))
