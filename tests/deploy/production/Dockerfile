# A Debian server with systemd and sshd, for tests/deploy/production/check.py.
FROM debian:bookworm-slim
RUN apt-get update -qq \
 && apt-get install -y -qq --no-install-recommends systemd dbus openssh-server openssh-client openssl curl restic \
 && rm -f /usr/sbin/policy-rc.d /etc/machine-id /var/lib/dbus/machine-id \
 && touch /etc/machine-id \
 && systemctl mask getty.target systemd-sysctl systemd-binfmt systemd-modules-load proc-sys-fs-binfmt_misc.automount \
      apt-daily.timer apt-daily-upgrade.timer fstrim.timer e2scrub_all.timer e2scrub_reap
ENV container=docker
# systemd must be able to write to the container's own control group, which is the root of a private cgroup namespace.
CMD ["sh", "-ec", "umount -R /sys/fs/cgroup; mount -t cgroup2 none /sys/fs/cgroup; mount --make-rshared /; exec /lib/systemd/systemd"]
