# Installs a cluster over SSH on Debian machines from any provider. Tokens go from the server directly to the
# new machine, so they are neither in Terraform's state nor in a cloud's metadata.
#
#   module "skep" {
#     source  = "./deploy/terraform"
#     package = "skep_0.4.0_amd64.deb"
#     server  = "admin@${aws_instance.server.public_ip}"
#     nodes   = { for name, node in aws_instance.nodes : name => "admin@${node.public_ip}" }
#   }
#
# This module only installs. Use `skep upgrade` and `skep uninstall` on the machines.

terraform {
  required_version = ">= 1.4"
}

variable "package" {
  description = "Local path of the Debian package."
  type        = string
}

variable "server" {
  description = "The first server, as USER@HOST. The user needs sudo without a password."
  type        = string
}

variable "nodes" {
  description = "The nodes, each with a key of your choice, as USER@HOST."
  type        = map(string)
  default     = {}
}

variable "flags" {
  description = "Arguments for `skep install server`. Nodes inherit the cluster-wide settings."
  type        = string
  default     = "--set node.routing=vxlan"
}

variable "ssh" {
  description = "The SSH command."
  type        = string
  default     = "ssh -o BatchMode=yes -o StrictHostKeyChecking=accept-new -o ConnectionAttempts=60"
}

locals {
  environment = { SSH = var.ssh, PACKAGE = abspath(var.package), SERVER = var.server, FLAGS = var.flags }
  # A machine that has just booted may still be installing packages.
  install_package = <<-EOT
    set -eu
    $SSH "$HOST" 'set -e; dir=$(mktemp -d); cat >"$dir/skep.deb"; cloud-init status --wait >/dev/null 2>&1 || true
      sudo apt-get -qq update; sudo apt-get -qq install "$dir/skep.deb"; rm -r "$dir"' <"$PACKAGE"
  EOT
}

resource "terraform_data" "server" {
  triggers_replace = var.server

  provisioner "local-exec" {
    environment = merge(local.environment, { HOST = var.server })
    command     = <<-EOT
      ${local.install_package}
      $SSH "$HOST" "sudo skep install server $FLAGS --yes"
    EOT
  }
}

resource "terraform_data" "node" {
  for_each         = var.nodes
  triggers_replace = [each.value, terraform_data.server.id]

  provisioner "local-exec" {
    environment = merge(local.environment, { HOST = each.value })
    command     = <<-EOT
      ${local.install_package}
      install=$($SSH "$SERVER" 'sudo skep token create --ttl 10m --print-install-command')
      echo "$install --yes" | $SSH "$HOST" 'sudo sh'
    EOT
  }
}

output "kubeconfig_command" {
  description = "Prints the admin kubeconfig. Replace 127.0.0.1 in it with the server's address."
  value       = "${var.ssh} ${var.server} sudo cat /var/lib/skep/skep/admin.kubeconfig"
}
