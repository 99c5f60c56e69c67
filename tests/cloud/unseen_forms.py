"""Forms as in `secret_forms`, written by a reviewer who had not seen the rules."""

FORMS = [
    ("dotenv_laravel", ".env", r'''APP_NAME=Larkbook
APP_ENV=local
DB_CONNECTION=mysql
DB_HOST=127.0.0.1
DB_PORT=3306
DB_DATABASE=larkbook
DB_USERNAME=larkbook
DB_PASSWORD=@@
''', "alnum"),
    ("dotenv_database_url", ".env.local", r'''NODE_ENV=development
PORT=3000
DATABASE_URL="postgresql://fernly:@@@db.fernly.internal:5432/fernly?schema=public"
''', "alnum"),
    ("compose_postgres", "docker-compose.yml", r'''services:
  db:
    image: postgres:16
    restart: unless-stopped
    environment:
      - POSTGRES_USER=tallyho
      - POSTGRES_PASSWORD=@@
    ports:
      - "5432:5432"
''', "words"),
    ("django_settings", "settings.py", r'''from pathlib import Path

BASE_DIR = Path(__file__).resolve().parent.parent
SECRET_KEY = '@@'
DEBUG = True
ALLOWED_HOSTS = ['localhost', 'shop.quillbay.internal']
''', "symbols"),
    ("spring_properties", "application.properties", r'''server.port=8080
spring.datasource.url=jdbc:mysql://mysql.orvale.internal:3306/orders
spring.datasource.username=orders_app
spring.datasource.password=@@
spring.jpa.hibernate.ddl-auto=validate
''', "human"),
    ("dotnet_connection_string", "appsettings.json", r'''{
  "ConnectionStrings": {
    "DefaultConnection": "Server=sql01.brindle.internal;Database=Payroll;User Id=sa;Password=@@;TrustServerCertificate=True"
  },
  "AllowedHosts": "*"
}
''', "human"),
    ("wordpress_config", "wp-config.php", r'''<?php
define( 'DB_NAME', 'mossbank_wp' );
define( 'DB_USER', 'mossbank' );
define( 'DB_PASSWORD', '@@' );
define( 'DB_HOST', 'localhost' );
$table_prefix = 'wp_';
''', "symbols"),
    ("rails_secrets", "secrets.yml", r'''production:
  secret_key_base: @@
  mailer_host: app.wrenfield.internal
''', "hex"),
    ("k8s_secret", "session-secret.yaml", r'''apiVersion: v1
kind: Secret
metadata:
  name: web-session
  namespace: staging
type: Opaque
data:
  signing-key: @@
''', "base64"),
    ("terraform_vars", "terraform.tfvars", r'''environment        = "staging"
instance_count     = 2
db_master_username = "harbor_admin"
db_master_password = "@@"
backup_retention   = 7
''', "symbols"),
    ("npmrc", ".npmrc", r'''@pindrop:registry=https://npm.pindrop.internal/
//npm.pindrop.internal/:_authToken=@@
save-exact=true
''', "base64"),
    ("pgpass", ".pgpass", r'''# reporting replica
pg-replica.caldera.internal:5432:analytics:mreyes:@@
''', "human"),
    ("netrc", ".netrc", r'''machine git.thornby.internal
  login dkovac
  password @@
''', "alnum"),
    ("maven_settings", "settings.xml", r'''<settings>
  <servers>
    <server>
      <id>orvale-releases</id>
      <username>deployer</username>
      <password>@@</password>
    </server>
  </servers>
</settings>
''', "symbols"),
    ("redis_conf", "redis.conf", r'''bind 0.0.0.0
port 6379
requirepass @@
maxmemory 512mb
appendonly yes
''', "hex"),
    ("shell_rc_export", ".zshrc", r'''export EDITOR=nvim
export PATH="$HOME/.local/bin:$PATH"
export SKYMETER_API_KEY="@@"
alias gs='git status'
''', "hex"),
    ("shell_mysqldump", "backup.sh", r'''#!/bin/bash
set -euo pipefail
STAMP=$(date +%F)
mysqldump -h db1.mossbank.internal -u backup -p'@@' shop | gzip > "/var/backups/shop-$STAMP.sql.gz"
find /var/backups -name 'shop-*.sql.gz' -mtime +14 -delete
''', "human"),
    ("shell_curl_bearer", "trigger-deploy.sh", r'''#!/bin/sh
curl -fsS -X POST https://deploy.fernly.internal/api/v1/releases \
  -H "Authorization: Bearer @@" \
  -H "Content-Type: application/json" \
  -d '{"ref": "main"}'
''', "alnum"),
    ("python_smtp_login", "send_report.py", r'''import smtplib


def send(msg):
    with smtplib.SMTP("mail.quillbay.internal", 587) as server:
        server.starttls()
        server.login("reports@quillbay.internal", "@@")
        server.send_message(msg)
''', "human"),
    ("express_session", "server.js", r'''const express = require('express');
const session = require('express-session');

const app = express();
app.use(session({
  secret: '@@',
  resave: false,
  saveUninitialized: false,
}));
app.listen(3000);
''', "words"),
    ("go_jwt_key", "auth.go", r'''package auth

import "time"

const sessionTTL = 24 * time.Hour

var jwtKey = []byte("@@")
''', "base64"),
    ("java_constant", "GeoClient.java", r'''package internal.orvale.geo;

public class GeoClient {
    private static final String BASE_URL = "https://geo.orvale.internal/v2";
    private static final String API_KEY = "@@";
    private static final int TIMEOUT_MS = 5000;
}
''', "alnum"),
    ("gradle_signing", "build.gradle", r'''android {
    signingConfigs {
        release {
            storeFile file("../keys/upload.jks")
            storePassword "@@"
            keyAlias "upload"
        }
    }
}
''', "human"),
    ("gitlab_ci_docker_login", ".gitlab-ci.yml", r'''publish:
  stage: deploy
  image: docker:26
  script:
    - docker login -u ci-bot -p @@ registry.thornby.internal
    - docker build -t registry.thornby.internal/web:$CI_COMMIT_SHORT_SHA .
    - docker push registry.thornby.internal/web:$CI_COMMIT_SHORT_SHA
''', "alnum"),
    ("sql_create_user", "init.sql", r'''CREATE DATABASE inventory;
CREATE USER inventory_app WITH ENCRYPTED PASSWORD '@@';
GRANT ALL PRIVILEGES ON DATABASE inventory TO inventory_app;
''', "words"),
    ("ansible_inventory", "hosts.ini", r'''[web]
web1.caldera.internal
web2.caldera.internal

[web:vars]
ansible_user=deploy
ansible_become_pass='@@'
''', "symbols"),
    ("wireguard", "wg0.conf", r'''[Interface]
Address = 10.8.0.4/24
ListenPort = 51820
PrivateKey = @@
DNS = 10.8.0.1
''', "base64"),
    ("toml_oauth", "config.toml", r'''[server]
listen = "127.0.0.1:8000"

[oauth]
issuer = "https://sso.wrenfield.internal"
client_id = "wiki"
client_secret = "@@"
scopes = ["openid", "email"]
''', "hex"),
    ("powershell_credential", "Restart-Web.ps1", r'''$user = 'BRINDLE\svc_deploy'
$secure = ConvertTo-SecureString '@@' -AsPlainText -Force
$cred = New-Object System.Management.Automation.PSCredential($user, $secure)
Invoke-Command -ComputerName app02.brindle.internal -Credential $cred -ScriptBlock { iisreset }
''', "symbols"),
    ("markdown_notes", "NOTES.md", r'''# Staging

- Dashboard: https://metrics.tallyho.internal (VPN only)
- Login: admin / @@
- Rebuilt every Sunday night, ask Noor before changing the alerts
''', "words"),
]
