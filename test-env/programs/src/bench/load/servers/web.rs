//! The configurations of the web servers. Their listen backlogs are scaled down like their speed.

use std::fs;

use anyhow::Result;
use onemac_test_env::{Host, Process, Rng};

use super::{NORMAL_SPEED, launch};

/// The version in Debian 12.
const PHP_VERSION: &str = "8.2";
const APACHE_MODULES: &str = "/usr/lib/apache2/modules";
const NORMAL_WAIT_MS: u32 = 100;

/// A PHP page that sleeps, as if it waited for a database.
#[derive(Clone, Copy)]
pub struct Page {
    pub wait_ms: u32,
    pub status: u16,
}

impl Page {
    pub const BAD_GATEWAY: Self = Self {
        wait_ms: 0,
        status: 502,
    };

    pub fn at_speed(speed: u32) -> Self {
        Self {
            wait_ms: NORMAL_WAIT_MS * NORMAL_SPEED / speed,
            status: 200,
        }
    }

    /// Returns how often one host can deliver the page.
    pub fn per_second(self, workers: u32) -> f64 {
        f64::from(workers * 1000) / f64::from(self.wait_ms)
    }

    /// Replaces a host's page, even while its server runs.
    pub fn install(self, host: &Host) -> Result<()> {
        let Self { wait_ms, status } = self;
        let name = host.name();
        let script = format!(
            "<?php usleep({wait_ms} * random_int(800, 1200));
            http_response_code({status});
            echo {status} == 200 ? 'served-by-{name}' : 'error';"
        );

        let draft = host.dir().join("draft.php");
        fs::write(&draft, script)?;
        Ok(fs::rename(draft, host.dir().join("index.php"))?)
    }
}

pub fn nginx(host: &Host) -> Result<Process> {
    let mut rng = Rng::new(1);
    let page: Vec<u8> = (0..6000).map(|_| b"acgt"[rng.below(4)]).collect();
    fs::write(host.dir().join("index.html"), page)?;

    let name = host.name();
    let dir = host.dir().display();
    let config = format!(
        "daemon off; master_process off; pid {dir}/nginx.pid; error_log stderr;
        events {{}}
        http {{
            access_log off; gzip on; gzip_comp_level 5; gzip_http_version 1.0;
            server {{
                listen 80 backlog=64; listen [::]:80;
                root {dir}; add_header X-Host served-by-{name};
            }}
        }}"
    );
    launch(host, "nginx", &["-c"], &config)
}

pub fn nginx_with_php(host: &Host, workers: u32, directives: &str) -> Result<Vec<Process>> {
    let dir = host.dir().display();
    let config = format!(
        "daemon off; master_process off; pid {dir}/nginx.pid; error_log stderr emerg;
        events {{ worker_connections 768; }}
        http {{
            access_log off; limit_conn_zone $server_port zone=all:64k;
            server {{
                listen 80; listen [::]:80;
                location / {{
                    {directives}
                    fastcgi_pass unix:{dir}/fpm.sock;
                    fastcgi_param REQUEST_METHOD GET;
                    fastcgi_param SCRIPT_FILENAME {dir}/index.php;
                }}
            }}
        }}"
    );
    Ok(vec![
        launch(host, "nginx", &["-c"], &config)?,
        php_fpm(host, workers)?,
    ])
}

fn php_fpm(host: &Host, workers: u32) -> Result<Process> {
    let dir = host.dir().display();
    let config = format!(
        "[global]\nerror_log = {dir}/server.log\n\
         [www]\nuser = nobody\ngroup = nogroup\nlisten = {dir}/fpm.sock\n\
         pm = static\npm.max_children = {workers}\n"
    );
    launch(
        host,
        &format!("php-fpm{PHP_VERSION}"),
        &["-n", "-F", "-y"],
        &config,
    )
}

pub fn apache(host: &Host, workers: u32, port: u16) -> Result<Process> {
    let dir = host.dir().display();
    let config = format!(
        "LoadModule mpm_prefork_module {APACHE_MODULES}/mod_mpm_prefork.so
        LoadModule authz_core_module {APACHE_MODULES}/mod_authz_core.so
        LoadModule alias_module {APACHE_MODULES}/mod_alias.so
        LoadModule php_module {APACHE_MODULES}/libphp{PHP_VERSION}.so
        ServerName example.org
        Listen {port}
        ListenBacklog 64
        MaxRequestWorkers {workers}
        StartServers {workers}
        MaxSpareServers {workers}
        KeepAlive Off
        User nobody
        Group nogroup
        DefaultRuntimeDir {dir}
        PidFile {dir}/apache.pid
        ErrorLog {dir}/server.log
        AliasMatch ^/$ {dir}/index.php
        SetHandler application/x-httpd-php
        php_admin_flag opcache.enable off
        "
    );
    launch(host, "apache2", &["-DFOREGROUND", "-f"], &config)
}

pub fn haproxy_with_apache(host: &Host, workers: u32, directives: &str) -> Result<Vec<Process>> {
    const APACHE_PORT: u16 = 8080;
    let config = format!(
        "global
            nbthread 1
            maxconn 4000
        listen web
            mode http
            bind :::80 v4v6 defer-accept
            timeout connect 2s
            timeout queue 2s
            timeout client 50s
            timeout server 50s
            {directives}
            server apache 127.0.0.1:{APACHE_PORT} maxconn {workers}\n"
    );

    let haproxy = launch(host, "haproxy", &["-db", "-f"], &config)?;
    Ok(vec![haproxy, apache(host, workers, APACHE_PORT)?])
}
